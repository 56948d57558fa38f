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

from sqlalchemy import ColumnElement, Select, Update, bindparam, case, func, select, update

from ...aggregators.gossip.topology import Graph
from ...core.clock import Clock
from ...core.valid_json import dump_json
from ...protos.messages import Evaluation, Phase, Work
from .audit_log import append_event
from .database import Connection, Store, given, matching
from .database.schema import DELIVERIES, MEMBERS, PARTICIPATIONS, ROUNDS, RUNS
from .participations import ask, erase_counts, locate, mark_absent
from .records import HANDED_ON, Round, round_from

_PART = PARTICIPATIONS.c
_UNFINISHED = ("closed", "committed")  # the states of a round whose sites mix or merge


@dataclass(frozen=True, slots=True)
class GossipRecords:
    """Database access for gossip runs. Each change of a round is written to the audit log."""

    store: Store
    clock: Clock

    def save_peer_record(self, site: str, record: bytes) -> None:
        """Store a site's signed peer record, so that a restarted server can send it before the site reconnects."""
        if self.list_peer_records([site]) != (record,):
            with self.store.transaction(f"recording the peer record of {site}") as db:
                db.update(MEMBERS, {"role": "site", "name": site}, peer_card=record)

    def list_peer_records(self, sites: Iterable[str]) -> tuple[bytes, ...]:
        """Return the latest peer records of these sites, sorted by site name."""
        rows = self.store.select(MEMBERS, "name", "peer_card", role="site")
        found = {name: record for name, record in rows if record is not None}
        return tuple(found[site] for site in sorted(sites) if site in found)

    def list_deliveries(self, run: str, number: int) -> Graph:
        """Return the (sender, receiver) pairs of the deliveries that count in a closed round."""
        rows = self.store.select(DELIVERIES, "sender", "receiver", run=run, round=number)
        return frozenset((row["sender"], row["receiver"]) for row in rows)

    def list_holders(self, run: str, before: int) -> frozenset[str]:
        """Return the sites that held a model after their last participation before round ``before``.

        A site that has not mixed yet holds the model that it trained.
        """
        rows = self.store.query(_select_held_models, run=run, before=before)
        newest = {row["site"]: row["sha256"] for row in rows}
        return frozenset(site for site, sha256 in newest.items() if sha256)

    def models(self, run: str, number: int) -> frozenset[str]:
        """Return the distinct digests of the sites' models after a round."""
        rows = self.store.query(
            lambda: (
                select(_PART.phase, _PART.sha256)
                .distinct()
                .where(
                    matching(PARTICIPATIONS, "run", "round", phase=("mix", "unite"), verdict="accepted"),
                    _PART.sha256.is_not(None),
                )
            ),
            run=run,
            round=number,
        )
        last = max((row["phase"] for row in rows), default="")  # the later phase, "unite", sorts after "mix"
        return frozenset(row["sha256"] for row in rows if row["phase"] == last)

    def has_mixed(self, run: str, since: int = 0) -> bool:
        """Return whether mixing has changed any site's trained model in this run, from round ``since`` on."""
        return bool(self.store.query(_select_changed_model, run=run, since=since))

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
            for (sender, receiver), sha256 in delivered.items():
                db.insert(DELIVERIES, run=run, round=number, sender=sender, receiver=receiver, sha256=sha256)
            db.update(
                ROUNDS,
                {"run": run, "number": number, "state": "collecting"},
                state="closed",
                training_metrics=json.dumps(dict(metrics)),
                aggregator_sha256=state_sha256,
                **({} if base_sha256 is None else {"base_sha256": base_sha256}),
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
                lambda: (
                    update(ROUNDS)
                    .where(matching(ROUNDS, "run", "number", state=_UNFINISHED))
                    .values(state="evaluated", **given("evaluation_metrics", "finished"))
                ),
                run=run,
                number=number,
                evaluation_metrics=json.dumps(dict(metrics)),
                finished=self.clock.now(),
            )
            if pooled:
                db.update(ROUNDS, {"run": run, "number": number}, pooled=dump_json(pooled))
            erase_counts(db, run, number)
            if selection:
                db.update(RUNS, {"id": run}, selection=selection)
            append_event(db, self.clock.now(), "round_evaluated", {"run": run, "round": number, "metrics": {**metrics}})
        return self._round(run, number)

    def _round(self, run: str, number: int) -> Round:
        (row,) = self.store.select(ROUNDS, run=run, number=number)
        return round_from(row)


def select_trained_model() -> ColumnElement[str]:
    """Return the digest of the model that the site of a participation has trained in its round."""
    trained = PARTICIPATIONS.alias("trained")
    same = matching(trained, run=_PART.run, round=_PART.round, site=_PART.site, phase="train")
    return select(trained.c.sha256).where(same).scalar_subquery()


def _accept(db: Connection, work: Work, reports: Mapping[str, Evaluation]) -> None:
    """Record the sites' model reports. A site without a model reports the initial digest, which is stored as NULL."""
    for site, report in reports.items():
        db.execute(
            _update_report,
            **locate(work, site),
            num_examples=report.num_examples,
            metrics=json.dumps(dict(report.metrics)),
            seal=report.seal,
            privacy_json=report.privacy_json,
            sha256=report.model_sha256,
        )


def _mark_departed(db: Connection, work: Work, left: set[str]) -> None:
    """Record the sites that passed their model to neighbours and left, so they need not mix."""
    ask(db, work, left)
    mark_absent(db, work, dict.fromkeys(left, "the site left after passing its model to its neighbours"), HANDED_ON)


def _assign_merge(db: Connection, run: str, number: int, members: Iterable[str]) -> None:
    """Assign a new global merge attempt to ``members``, and mark the other pending sites absent."""
    sites = set(members)
    db.execute(
        lambda: (
            update(ROUNDS)
            .where(matching(ROUNDS, "run", "number", state=_UNFINISHED))
            .values(state="committed", attempt=ROUNDS.c.attempt + 1)
        ),
        run=run,
        number=number,
    )
    rows = db.execute(lambda: select(_PART.site).where(matching(PARTICIPATIONS, "run", "round")), run=run, round=number)
    absent = {row["site"]: "no answer in time" for row in rows if row["site"] not in sites}
    for phase in (Phase.MIX, Phase.UNITE):
        mark_absent(db, Work(run, number, phase), absent)
    for site in sites:
        db.delete(PARTICIPATIONS, **locate(Work(run, number, Phase.UNITE), site))
    ask(db, Work(run, number, Phase.UNITE), sorted(sites))


def _update_report() -> Update:
    base = select(ROUNDS.c.base_sha256).where(matching(ROUNDS, "run", number=bindparam("round"))).scalar_subquery()
    report = given("num_examples", "metrics", "seal", "privacy_json")
    found = update(PARTICIPATIONS).where(matching(PARTICIPATIONS, "run", "round", "phase", "site"))
    return found.values(verdict="accepted", sha256=func.nullif(bindparam("sha256"), base), **report)


def _select_held_models() -> Select[str, str]:
    held = case((_PART.verdict == "asked", select_trained_model()), else_=_PART.sha256)
    took_part = _PART.verdict.in_(("accepted", "refused", "asked")) | (_PART.code == HANDED_ON)
    return (
        select(_PART.site, held.label("sha256"))
        .where(matching(PARTICIPATIONS, "run", phase=("mix", "unite")), _PART.round < bindparam("before"), took_part)
        .order_by(_PART.round, _PART.phase)
    )


def _select_changed_model() -> Select[int]:
    mixed = matching(PARTICIPATIONS, "run", phase="mix") & (_PART.round >= bindparam("since"))
    return select(1).where(mixed, _PART.sha256 != select_trained_model()).limit(1)
