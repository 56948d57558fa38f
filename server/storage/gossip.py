"""Gossip rounds as the database remembers them: who delivered to whom, and who has which model."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from types import MappingProxyType

from ...aggregators.gossip.topology import Graph
from ...core.clock import Clock
from ...protos.messages import Evaluation, Phase, Work
from .audit_log import append_event
from .database import Store
from .participations import ask, mark_absent
from .records import HANDED_ON, Round, round_from


@dataclass(frozen=True, slots=True)
class GossipRecords:
    """Queries and named transactions over the exchanges of gossip runs; every change is journalled with it."""

    store: Store
    clock: Clock

    def save_peer_record(self, site: str, card: bytes) -> None:
        """Keep what other sites must know of a site, so that a restarted server can say it before the site is back."""
        if self.list_peer_records([site]) != (card,):
            with self.store.transaction(f"noting the card of {site}") as db:
                db.execute("UPDATE members SET peer_card = ? WHERE role = 'site' AND name = ?", (card, site))

    def list_peer_records(self, sites: Iterable[str]) -> tuple[bytes, ...]:
        """The newest card of each site that has one, in the order of their names."""
        rows = self.store.query("SELECT name, peer_card FROM members WHERE role = 'site' AND peer_card IS NOT NULL")
        found = {row["name"]: row["peer_card"] for row in rows}
        return tuple(found[site] for site in sorted(sites) if site in found)

    def list_deliveries(self, run: str, number: int) -> Graph:
        """(sender, receiver) of the deliveries that count in a round, once it is closed."""
        rows = self.store.query("SELECT sender, receiver FROM deliveries WHERE run = ? AND round = ?", run, number)
        return frozenset((row["sender"], row["receiver"]) for row in rows)

    def list_holders(self, run: str, before: int) -> frozenset[str]:
        """The sites that had a model of their own after they last took part in a round before one.

        Who has yet to mix has the one that it has trained.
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
        """The digests of the models that the sites have after a round."""
        rows = self.store.query(
            "SELECT DISTINCT phase, sha256 FROM participations WHERE run = ? AND round = ? "
            "AND phase IN ('mix', 'unite') AND verdict = 'accepted' AND sha256 IS NOT NULL",
            run,
            number,
        )
        last = max((row["phase"] for row in rows), default="")  # "unite" comes after "mix", in the alphabet too
        return frozenset(row["sha256"] for row in rows if row["phase"] == last)

    def has_mixed(self, run: str) -> bool:
        """Whether mixing has ever made another model of what a site had trained."""
        return bool(
            self.store.query(
                "SELECT 1 FROM participations AS one JOIN participations AS other USING (run, round, site) "
                "WHERE run = ? AND one.phase = 'train' AND other.phase = 'mix' AND one.sha256 != other.sha256 LIMIT 1",
                run,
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
        unites: bool,
    ) -> Round:
        """Fix which deliveries count, before anybody mixes by them, and who is asked to: whoever has trained and stays.

        Whoever leaves has no model any more from this moment, if anybody has it.

        Args:
            run, number: which round.
            trained: what the sites have said of the models they trained.
            delivered: the digests of parcels, by sender and receiver.
            metrics: of the training, over all sites.
            absent: why each missing site is.
            unites: whether they are asked to make their models one instead.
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
                "UPDATE rounds SET state = 'closed', training_metrics = ? "
                "WHERE run = ? AND number = ? AND state = 'collecting'",
                (json.dumps(dict(metrics)), run, number),
            )
            staying = {site for site, said in trained.items() if not said.leaves}
            if unites:
                _call(db, run, number, staying)
            else:
                ask(db, Work(run, number, Phase.MIX), staying)
                _let_go(db, Work(run, number, Phase.MIX), {sender for sender, _ in delivered} - staying)
            told = {"absent": sorted(absent), "deliveries": len(delivered)}
            append_event(db, self.clock.now(), "round_closed", {"run": run, "round": number, **told})
        return self._round(run, number)

    def open_merge(self, run: str, number: int, members: Iterable[str]) -> Round:
        """Ask sites to make their models one, in an attempt of its own."""
        called = sorted(members)
        with self.store.transaction(f"uniting the models of round {number} of run {run}") as db:
            _call(db, run, number, called)
            append_event(db, self.clock.now(), "models_called", {"run": run, "round": number, "sites": called})
        return self._round(run, number)

    def finish(
        self,
        run: str,
        number: int,
        phase: Phase,
        metrics: Mapping[str, float],
        absent: Mapping[str, str] = MappingProxyType({}),
        said: Mapping[str, Evaluation] = MappingProxyType({}),
    ) -> Round:
        """End a round after its last phase: record what was ``said`` in that, and why others are ``absent``."""
        with self.store.transaction(f"ending round {number} of run {run}") as db:
            _accept(db, Work(run, number, phase), said)
            mark_absent(db, Work(run, number, phase), absent)
            db.execute(
                "UPDATE rounds SET state = 'evaluated', evaluation_metrics = ?, finished = ? "
                "WHERE run = ? AND number = ? AND state IN ('closed', 'committed')",
                (json.dumps(dict(metrics)), self.clock.now(), run, number),
            )
            append_event(db, self.clock.now(), "round_evaluated", {"run": run, "round": number, "metrics": {**metrics}})
        return self._round(run, number)

    def _round(self, run: str, number: int) -> Round:
        (row,) = self.store.query("SELECT * FROM rounds WHERE run = ? AND number = ?", run, number)
        return round_from(row)


def _accept(db: sqlite3.Connection, work: Work, said: Mapping[str, Evaluation]) -> None:
    """Record what sites have said of their models; who has none yet names the one with which the run began."""
    db.executemany(
        "UPDATE participations SET verdict = 'accepted', num_examples = ?, metrics = ?, seal = ?, "
        "sha256 = nullif(?, (SELECT base_sha256 FROM rounds WHERE rounds.run = participations.run AND number = round)) "
        "WHERE run = ? AND round = ? AND phase = ? AND site = ?",
        [
            (
                one.num_examples,
                json.dumps(dict(one.metrics)),
                one.seal,
                one.model_sha256,
                work.run,
                work.round,
                work.phase,
                site,
            )
            for site, one in said.items()
        ],
    )


def _let_go(db: sqlite3.Connection, work: Work, left: set[str]) -> None:
    """Record who has handed on all it had, and need not mix."""
    ask(db, work, left)
    mark_absent(db, work, dict.fromkeys(left, "it has left, and others have what it had"), HANDED_ON)


def _call(db: sqlite3.Connection, run: str, number: int, members: Iterable[str]) -> None:
    """Record another attempt at uniting models, and whom it asks; who was asked for anything else is asked no more."""
    called = set(members)
    db.execute(
        "UPDATE rounds SET state = 'committed', attempt = attempt + 1 "
        "WHERE run = ? AND number = ? AND state IN ('closed', 'committed')",
        (run, number),
    )
    rows = db.execute("SELECT site FROM participations WHERE run = ? AND round = ?", (run, number)).fetchall()
    left = {row["site"]: "no answer in time" for row in rows if row["site"] not in called}
    for phase in (Phase.MIX, Phase.UNITE):
        mark_absent(db, Work(run, number, phase), left)
    db.executemany(
        "DELETE FROM participations WHERE run = ? AND round = ? AND phase = 'unite' AND site = ?",
        [(run, number, site) for site in called],
    )
    ask(db, Work(run, number, Phase.UNITE), sorted(called))
