"""Storage of gossip rounds: deliveries between sites and the digest of each site's model.

Stored names: the phase "mix" averages neighbours' models, and "unite" is the global merge, whose start is logged as
``models_called``. ``verdict`` is a participation status, and ``seal`` the signed head of a site's merge ledger.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any

from ...aggregators.gossip.topology import Graph
from ...core.clock import Clock
from ...protos.messages import Evaluation, Phase, Work
from .audit_log import append_event
from .database import Connection, Store
from .participations import ask, mark_absent
from .records import HANDED_ON, Round, round_from


@dataclass(frozen=True, slots=True)
class GossipRecords:
    """Database access for gossip runs. Each change of a round is written to the audit log."""

    store: Store
    clock: Clock

    def save_peer_record(self, site: str, record: bytes) -> None:
        """Store a site's signed peer record, so that a restarted server can send it before the site reconnects."""
        if self.list_peer_records([site]) != (record,):
            with self.store.transaction(f"recording the peer record of {site}") as db:
                db.execute("UPDATE members SET peer_card = ? WHERE role = 'site' AND name = ?", (record, site))

    def list_peer_records(self, sites: Iterable[str]) -> tuple[bytes, ...]:
        """Return the latest peer records of these sites, sorted by site name."""
        rows = self.store.query("SELECT name, peer_card FROM members WHERE role = 'site' AND peer_card IS NOT NULL")
        found = {row["name"]: row["peer_card"] for row in rows}
        return tuple(found[site] for site in sorted(sites) if site in found)

    def list_deliveries(self, run: str, number: int) -> Graph:
        """Return the (sender, receiver) pairs of the deliveries that count in a closed round."""
        rows = self.store.query("SELECT sender, receiver FROM deliveries WHERE run = ? AND round = ?", run, number)
        return frozenset((row["sender"], row["receiver"]) for row in rows)

    def list_holders(self, run: str, before: int) -> frozenset[str]:
        """Return the sites that held a model after their last participation before round ``before``.

        A site that has not mixed yet holds the model that it trained.
        """
        rows = self.store.query(
            "SELECT site, CASE verdict WHEN 'asked' THEN (SELECT sha256 FROM participations AS trained WHERE "
            "trained.run = one.run AND trained.round = one.round AND trained.site = one.site "
            "AND trained.phase = 'train') ELSE sha256 END AS sha256 "
            "FROM participations AS one WHERE run = ? AND round < ? AND phase IN ('mix', 'unite') "
            "AND (verdict IN ('accepted', 'refused', 'asked') OR code = ?) ORDER BY round, phase",
            run,
            before,
            HANDED_ON,
        )
        newest = {row["site"]: row["sha256"] for row in rows}
        return frozenset(site for site, sha256 in newest.items() if sha256)

    def models(self, run: str, number: int) -> frozenset[str]:
        """Return the distinct digests of the sites' models after a round."""
        rows = self.store.query(
            "SELECT DISTINCT phase, sha256 FROM participations WHERE run = ? AND round = ? "
            "AND phase IN ('mix', 'unite') AND verdict = 'accepted' AND sha256 IS NOT NULL",
            run,
            number,
        )
        last = max((row["phase"] for row in rows), default="")  # the later phase, "unite", sorts after "mix"
        return frozenset(row["sha256"] for row in rows if row["phase"] == last)

    def has_mixed(self, run: str, since: int = 0) -> bool:
        """Return whether mixing has changed any site's trained model in this run, from round ``since`` on."""
        return bool(
            self.store.query(
                "SELECT 1 FROM participations AS one JOIN participations AS other USING (run, round, site) "
                "WHERE run = ? AND one.phase = 'train' AND other.phase = 'mix' AND one.sha256 != other.sha256 "
                "AND round >= ? LIMIT 1",
                run,
                since,
            )
        )

    def close(
        self,
        run: str,
        number: int,
        *,
        trained: Mapping[str, Evaluation],
        delivered: Mapping[tuple[str, str], str],
        metrics: Mapping[str, float],
        absent: Mapping[str, str],
        merges: bool,
        state_sha256: str | None = None,
        base_sha256: str | None = None,
    ) -> Round:
        """Fix the deliveries that count, before any site mixes, and assign mixing to the sites that trained and stay.

        A leaving site no longer holds a model if it has delivered the model to a neighbour.

        Args:
            run, number: The round.
            trained: Each site's report of its trained model.
            delivered: Message digests by (sender, receiver).
            metrics: Training metrics over all sites.
            absent: Reason for each missing site.
            merges: Assign a global merge instead of mixing.
            state_sha256: The algorithm's next state, if it has changed.
            base_sha256: The initial model with its scale, if this round has measured that.
        """
        work = Work(run, number, Phase.TRAIN)
        with self.store.transaction(f"closing round {number} of run {run}") as db:
            mark_absent(db, work, absent)
            _accept(db, work, trained)
            db.executemany(
                "INSERT INTO deliveries VALUES (?, ?, ?, ?, ?)",
                [(run, number, *link, sha256) for link, sha256 in delivered.items()],
            )
            db.execute(
                "UPDATE rounds SET state = 'closed', training_metrics = ?, aggregator_sha256 = ?, "
                "base_sha256 = coalesce(?, base_sha256) "
                "WHERE run = ? AND number = ? AND state = 'collecting'",
                (json.dumps(dict(metrics)), state_sha256, base_sha256, run, number),
            )
            staying = {site for site, report in trained.items() if not report.leaves}
            if merges:
                _assign_merge(db, run, number, staying)
            else:
                ask(db, Work(run, number, Phase.MIX), staying)
                _mark_departed(db, Work(run, number, Phase.MIX), {sender for sender, _ in delivered} - staying)
            fields = {"absent": sorted(absent), "deliveries": len(delivered)}
            append_event(db, self.clock.now(), "round_closed", {"run": run, "round": number, **fields})
        return self._round(run, number)

    def open_merge(self, run: str, number: int, members: Iterable[str]) -> Round:
        """Record a new attempt at a global merge of the members' models."""
        sites = sorted(members)
        with self.store.transaction(f"merging the models of round {number} of run {run}") as db:
            _assign_merge(db, run, number, sites)
            append_event(db, self.clock.now(), "models_called", {"run": run, "round": number, "sites": sites})
        return self._round(run, number)

    def finish(
        self,
        run: str,
        number: int,
        phase: Phase,
        metrics: Mapping[str, float],
        absent: Mapping[str, str] = MappingProxyType({}),
        reports: Mapping[str, Evaluation] = MappingProxyType({}),
        selection: str = "",
        pooled: Mapping[str, Any] | None = None,
    ) -> Round:
        """End a round, recording the reports of its last phase and the reason for each absent site.

        ``selection``, unless empty, replaces ``Run.selection``.
        """
        with self.store.transaction(f"ending round {number} of run {run}") as db:
            _accept(db, Work(run, number, phase), reports)
            mark_absent(db, Work(run, number, phase), absent)
            db.execute(
                "UPDATE rounds SET state = 'evaluated', evaluation_metrics = ?, finished = ? "
                "WHERE run = ? AND number = ? AND state IN ('closed', 'committed')",
                (json.dumps(dict(metrics)), self.clock.now(), run, number),
            )
            if pooled:
                db.execute(
                    "UPDATE rounds SET pooled = ? WHERE run = ? AND number = ?", (json.dumps(pooled), run, number)
                )
            db.execute(
                "UPDATE participations SET counts = '' WHERE run = ? AND round = ? AND counts <> ''", (run, number)
            )
            if selection:
                db.execute("UPDATE runs SET selection = ? WHERE id = ?", (selection, run))
            append_event(db, self.clock.now(), "round_evaluated", {"run": run, "round": number, "metrics": {**metrics}})
        return self._round(run, number)

    def _round(self, run: str, number: int) -> Round:
        (row,) = self.store.query("SELECT * FROM rounds WHERE run = ? AND number = ?", run, number)
        return round_from(row)


def _accept(db: Connection, work: Work, reports: Mapping[str, Evaluation]) -> None:
    """Record the sites' model reports. A site without a model reports the initial digest, which is stored as NULL."""
    db.executemany(
        "UPDATE participations SET verdict = 'accepted', num_examples = ?, metrics = ?, seal = ?, privacy_json = ?, "
        "sha256 = nullif(?, (SELECT base_sha256 FROM rounds WHERE rounds.run = participations.run AND number = round)) "
        "WHERE run = ? AND round = ? AND phase = ? AND site = ?",
        [
            (
                report.num_examples,
                json.dumps(dict(report.metrics)),
                report.seal,
                report.privacy_json,
                report.model_sha256,
                work.run,
                work.round,
                work.phase,
                site,
            )
            for site, report in reports.items()
        ],
    )


def _mark_departed(db: Connection, work: Work, left: set[str]) -> None:
    """Record the sites that passed their model to neighbours and left, so they need not mix."""
    ask(db, work, left)
    mark_absent(db, work, dict.fromkeys(left, "the site left after passing its model to its neighbours"), HANDED_ON)


def _assign_merge(db: Connection, run: str, number: int, members: Iterable[str]) -> None:
    """Assign a new global merge attempt to ``members``, and mark the other pending sites absent."""
    sites = set(members)
    db.execute(
        "UPDATE rounds SET state = 'committed', attempt = attempt + 1 "
        "WHERE run = ? AND number = ? AND state IN ('closed', 'committed')",
        (run, number),
    )
    rows = db.execute("SELECT site FROM participations WHERE run = ? AND round = ?", (run, number)).fetchall()
    absent = {row["site"]: "no answer in time" for row in rows if row["site"] not in sites}
    for phase in (Phase.MIX, Phase.UNITE):
        mark_absent(db, Work(run, number, phase), absent)
    db.executemany(
        "DELETE FROM participations WHERE run = ? AND round = ? AND phase = 'unite' AND site = ?",
        [(run, number, site) for site in sites],
    )
    ask(db, Work(run, number, Phase.UNITE), sorted(sites))
