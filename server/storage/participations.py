"""Storage of participations: the status (``verdict``) of each site in each phase of a round.

The module-level functions run inside the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from types import MappingProxyType
from typing import Any

from sqlalchemy import ColumnElement, Select, and_, bindparam, exists, func, or_, select, update

from ...core.clock import Clock
from ...errors import InvalidUpdate, Objection
from ...protos.messages import CountedUpdate, Phase, UploadHeader, Work
from .audit_log import append_event
from .database import Connection, Store, Upsert, given, matching
from .database.schema import COUNTED_UPDATES, PARTICIPATIONS, ROUNDS, RUNS
from .database.statements import Sql, prepare
from .records import (
    EXCLUDED,
    Participation,
    UpdateScore,
    Verdict,
    format_objections_json,
    name_responder,
    participation_from,
)

_NONE: Mapping[str, int] = MappingProxyType({})
_PART = PARTICIPATIONS.c
_KEY = ("run", "round", "phase", "site")
_INVALID = InvalidUpdate.__name__


@dataclass(frozen=True, slots=True)
class ParticipationRecords:
    """Database access for participations. They are cached row by row, under their primary keys."""

    store: Store
    clock: Clock

    def in_phase(self, run: str, round: int, phase: Phase) -> list[Participation]:
        """Return the participations in a phase of a round, sorted by site name."""
        rows = self.store.select(PARTICIPATIONS, run=run, round=round, phase=phase)
        parts = [participation_from(row) for row in rows]
        self.store.cache.put("participations", {(run, round, phase, part.site): part for part in parts})
        return parts

    def num_asked(self, work: Work) -> int:
        """Return the number of sites assigned to ``work``."""
        (row,) = self.store.query(
            lambda: select(func.count()).where(_matching("run", "round", "phase")), **locate(work)
        )
        return int(row[0])

    def list_since(
        self, first: Work, *, site: str | None = None, verdict: Verdict | None = None, combined_in: int | None = None
    ) -> list[tuple[int, Participation]]:
        """Return (round, participation) for the phase of ``first`` from its round on, sorted by round and site.

        Each keyword argument filters on the field of the same name.
        """
        filters = {"site": site, "verdict": verdict, "combined_in": combined_in}
        names = tuple(name for name, value in filters.items() if value is not None)
        rows = self.store.query(_prepare_since(names, self.store.backend.dialect), **locate(first), **filters)
        return [(row["round"], participation_from(row)) for row in rows]

    def last_asked(self, first: Work) -> dict[str, tuple[int, int]]:
        """Return the round and logical clock of each site's latest assignment, from ``first`` on and in its phase."""
        rows = self.store.query(
            lambda: _select_latest("clock", bindparam("phase"), _PART.round >= bindparam("round")), **locate(first)
        )
        return {row["site"]: (row["round"], row["clock"]) for row in rows}

    def last_scores(self, run: str, before: int) -> dict[str, float]:
        """Return each site's latest score from the aggregation rule, in the rounds before ``before``."""
        rows = self.store.query(
            lambda: _select_latest("score", "train", _PART.round < bindparam("before"), _PART.score.is_not(None)),
            run=run,
            before=before,
        )
        return {row["site"]: row["score"] for row in rows}

    def find(self, work: Work, site: str) -> Participation | None:
        """Return a site's participation in ``work``, or None if it was not assigned."""
        key = work.run, work.round, work.phase, site

        def load() -> Participation | None:
            return next(map(participation_from, self.store.select(PARTICIPATIONS, **locate(work, site))), None)

        return self.store.cache.get("participations", key, load)

    def find_counted(self, run: str, site: str) -> CountedUpdate:
        """Return a site's last update that entered a committed round."""

        def load() -> dict[str, CountedUpdate]:
            rows = self.store.select(COUNTED_UPDATES, run=run)
            return {row["site"]: CountedUpdate(row["round"], row["model_sha256"]) for row in rows}

        return self.store.cache.get("counted_updates", run, load).get(site) or CountedUpdate()

    def map_counted_rounds(self, run: str) -> dict[str, int]:
        """Return the last round that has counted an update of each site."""
        rows = self.store.select(COUNTED_UPDATES, "site", "counted_in", run=run)
        return {row["site"]: row["counted_in"] for row in rows}

    def has_participated(self, run: str, site: str) -> bool:
        """Return whether a site has had any assignment in a run."""
        if self.find_counted(run, site).round:  # the query scans the run
            return True
        return bool(self.store.query(lambda: select(1).where(_matching("run", "site")).limit(1), run=run, site=site))

    def has_contributed(self, run: str, site: str) -> bool:
        """Return whether a site has sent a valid update in a run, even one that the aggregation rule excluded."""
        rows = self.store.query(
            lambda: (
                select(1)
                .where(
                    _matching("run", "site", phase="train"),
                    _matching(verdict="accepted") | _matching(verdict="rejected", code=EXCLUDED),
                )
                .limit(1)
            ),
            run=run,
            site=site,
        )
        return bool(rows)

    def count_valid(self, run: str) -> tuple[dict[str, int], dict[str, int]]:
        """Return each site's number of valid updates in a run, and how many of them the aggregation rule excluded."""
        rows = self.store.query(
            lambda: (
                select(_PART.site, func.count(), func.count().filter(_PART.code == EXCLUDED))
                .where(_matching("run", phase="train"), (_PART.verdict == "accepted") | (_PART.code == EXCLUDED))
                .group_by(_PART.site)
            ),
            run=run,
        )
        return {row[0]: row[1] for row in rows}, {row[0]: row[2] for row in rows}

    def list_invalid(self, run: str, number: int) -> list[str]:
        """Return the sites that sent an invalid update between the close of the previous round and of this one."""
        invalid = {"phase": "train", "verdict": "rejected", "code": _INVALID}
        rows = self.store.select(PARTICIPATIONS, "site", run=run, combined_in=number, **invalid)
        return sorted({site for (site,) in rows})

    def list_contributors(self, run: str, rounds: range) -> set[str]:
        """Return the sites with an accepted update in a range of consecutive rounds."""
        rows = self.store.query(
            lambda: (
                select(_PART.site)
                .distinct()
                .where(
                    _matching("run", phase="train", verdict="accepted"),
                    _PART.round.between(bindparam("first"), bindparam("last")),
                )
            ),
            run=run,
            first=rounds.start,
            last=rounds.stop - 1,
        )
        return {row["site"] for row in rows}

    def find_masked_cohorts(self, base_sha256: str, *, except_run: str) -> dict[Work, set[str]]:
        """Return the sites in each secure aggregate of a model that may have been unmasked, oldest first.

        An attempt that failed, or that still awaits an update, has not been unmasked. A round that was lost in a
        restore may have been, and counts even in ``except_run``. So does a round that lost its committee, once its
        updates were shared. A trial run does not count, because it has no real updates.
        """
        rows = self.store.query(_select_masked_cohorts, base_sha256=base_sha256, except_run=except_run)
        cohorts: dict[Work, set[str]] = {}
        for row in rows:
            cohorts.setdefault(Work(row["run"], row["number"], Phase.TRAIN), set()).add(row["site"])
        return {work: sites for work, sites in cohorts.items() if not self._is_trial(work.run)}

    def _is_trial(self, run: str) -> bool:
        return any(json.loads(text).get("trial") for (text,) in self.store.select(RUNS, "plan_json", id=run))

    def find_allowing_repeats(self, work: Work) -> set[str]:
        """Return the sites whose upload allowed other cohorts to start from the same model."""
        return {site for (site,) in self.store.select(PARTICIPATIONS, "site", **locate(work), allows_repeats=1)}

    def settle(
        self,
        work: Work,
        site: str,
        verdict: Verdict,
        *,
        code: str = "",
        reason: str = "",
        num_examples: int = 0,
        metrics: Mapping[str, float] | None = None,
        sha256: str | None = None,
        seal: str = "",
        upload: UploadHeader | None = None,
        contribution: bytes | None = None,
        counts: str = "",
        privacy_json: str = "",
        objections: Sequence[Objection] = (),
    ) -> None:
        """Record and audit the result of a site's assignment. A late update overwrites the status "absent".

        In a gossip run, ``sha256`` is the digest of the site's model and ``seal`` the signed head of its merge ledger.
        In a committee round, ``contribution`` is the upload's signed header.
        """
        if upload is not None:
            num_examples, metrics, sha256 = upload.num_examples, upload.metrics, upload.sha256
        with self.store.transaction(f"recording {site} in {work}") as db:
            db.execute(
                lambda: (
                    update(PARTICIPATIONS)
                    .where(_matching(*_KEY))
                    .values(
                        **given("verdict", "code", "reason", "num_examples", "num_steps", "sha256", "metrics", "seal"),
                        **given("contribution", "counts", "privacy_json", "objections"),
                        allows_repeats=func.coalesce(bindparam("allows_repeats"), _PART.allows_repeats),
                    )
                ),
                **locate(work, site),
                verdict=verdict,
                code=code,
                reason=reason,
                num_examples=num_examples,
                num_steps=upload.num_steps if upload else 0,
                sha256=sha256,
                metrics=json.dumps(dict(metrics or {})),
                seal=seal,
                contribution=contribution,
                counts=counts,
                privacy_json=privacy_json,
                objections=format_objections_json(objections),
                allows_repeats=upload.allows_repeats if upload else None,
                only=(work.run, work.round, work.phase, site),
            )
            append_event(
                db,
                self.clock.now(),
                f"work_{verdict}",
                {"run": work.run, "round": work.round, "phase": work.phase, "site": site, "code": code}
                | name_responder(site, verdict),
            )


def locate(work: Work, site: str | None = None) -> dict[str, Any]:
    """Return the columns that identify the participations in ``work``, or that of one site."""
    key = {"run": work.run, "round": work.round, "phase": work.phase}
    return key if site is None else key | {"site": site}


def ask(db: Connection, work: Work, cohort: Iterable[str], clocks: Mapping[str, int] = _NONE) -> None:
    """Assign ``work`` to a cohort, leaving existing participations unchanged."""
    db.executemany(_insert_assignment, [locate(work, site) | {"clock": clocks.get(site, 0)} for site in cohort])


def mark_absent(db: Connection, work: Work, absent: Mapping[str, str], code: str = "") -> None:
    """Mark sites absent, each with its reason, unless they have already responded."""
    for site, reason in absent.items():
        db.update(PARTICIPATIONS, locate(work, site) | {"verdict": "asked"}, verdict="absent", code=code, reason=reason)


def mark_rejected(db: Connection, work: Work, code: str, rejected: Mapping[str, str]) -> None:
    """Reject the responses of these sites, each with its reason."""
    for site, reason in rejected.items():
        db.update(PARTICIPATIONS, locate(work, site), verdict="rejected", code=code, reason=reason)


def mark_combined(
    db: Connection, run: str, number: int, updates: Iterable[tuple[int, str]], phase: Phase = Phase.TRAIN
) -> None:
    """Record that round ``number`` aggregates these buffered updates, given as (round of assignment, site)."""
    for origin, site in updates:
        db.update(PARTICIPATIONS, locate(Work(run, origin, phase), site), combined_in=number)


def mark_invalid(db: Connection, run: str, number: int) -> None:
    """Attribute the invalid updates received since the last close to round ``number``, whenever they were assigned."""
    db.execute(
        lambda: (
            update(PARTICIPATIONS)
            .where(_matching("run", phase="train", verdict="rejected", code=_INVALID, combined_in=None))
            .values(given("combined_in"))
        ),
        run=run,
        combined_in=number,
    )


def mark_aborted(
    db: Connection, work: Work, code: str, reason: str, summed: Iterable[str], blamed: Iterable[str]
) -> None:
    """Record the sites in an aggregate that was aborted after unmasking, and reject those that corrupted it."""
    for site in summed:
        db.update(PARTICIPATIONS, locate(work, site), summed=1, code=code, reason=reason)
    mark_rejected(db, work, code, dict.fromkeys(blamed, reason))


def erase_counts(db: Connection, run: str, number: int) -> None:
    """Erase the counts that the sites have sent in a round's evaluation."""
    db.execute(
        lambda: update(PARTICIPATIONS).where(_matching("run", "round"), _PART.counts != "").values(counts=""),
        run=run,
        round=number,
    )


def record_counted(db: Connection, run: str, number: int, scores: Mapping[str, UpdateScore]) -> None:
    """Record the updates that round ``number`` counts, each under the round in which it was trained.

    In asynchronous secure aggregation, that is the round of the ``prepare`` assignment.
    """
    rows = db.execute(
        lambda: (
            select(_PART.site, _PART.round)
            .where(_matching("run", "combined_in", phase="prepare", verdict="accepted"))
            .order_by(_PART.round)
        ),
        run=run,
        combined_in=number,
    )
    prepared = {row["site"]: row["round"] for row in rows}
    if late := [(score.round, site) for site, score in scores.items() if score.round != number]:
        mark_combined(db, run, number, late)
    trained_in = {site: prepared.get(site, score.round) for site, score in scores.items() if score.counted}
    counted = [{"run": run, "site": site, "number": one, "counted_in": number} for site, one in trained_in.items()]
    db.executemany(_upsert_counted, counted)


def record_scores(db: Connection, run: str, scores: Mapping[str, UpdateScore]) -> None:
    """Record each update's weight and score, and reject the updates that the aggregation rule excluded."""
    db.executemany(
        lambda: (
            update(PARTICIPATIONS)
            .where(_matching("run", "round", "site", phase="train"))
            .values(given("weight", "score"))
        ),
        [
            {"run": run, "round": result.round, "site": site, "weight": result.weight, "score": result.score}
            for site, result in scores.items()
        ],
    )
    for site, result in scores.items():
        if result.reason:
            mark_rejected(db, Work(run, result.round, Phase.TRAIN), EXCLUDED, {site: result.reason})


def _matching(*names: str, **values: object) -> ColumnElement[bool]:
    return matching(PARTICIPATIONS, *names, **values)


def _insert_assignment() -> Upsert:
    blank = {"verdict": "asked", "code": "", "reason": "", "num_examples": 0, "num_steps": 0, "metrics": "{}"}
    return Upsert(PARTICIPATIONS, {**given(*_KEY, "clock"), **blank})


def _upsert_counted() -> Upsert:
    row = select(ROUNDS.c.run, bindparam("site"), ROUNDS.c.number, ROUNDS.c.base_sha256, bindparam("counted_in"))
    new = COUNTED_UPDATES.alias("excluded").c
    changes = {name: new[name] for name in ("round", "model_sha256", "counted_in")}
    return Upsert(COUNTED_UPDATES, row.where(matching(ROUNDS, "run", "number")), changes)


@cache
def _prepare_since(filters: tuple[str, ...], dialect: str) -> Sql:
    found = select(PARTICIPATIONS).where(_matching("run", "phase", *filters), _PART.round >= bindparam("round"))
    return prepare(found.order_by(_PART.round, _PART.site), dialect)


def _select_latest(column: str, phase: object, *conditions: ColumnElement[bool]) -> Select[*tuple[Any, ...]]:
    """Return a query for the site, round and one more column of each site's last participation among some."""
    rounds = select(_PART.site, func.max(_PART.round).label("round")).where(_matching("run", phase=phase), *conditions)
    latest = rounds.group_by(_PART.site).subquery()
    value = select(_PART[column]).where(_matching("run", phase=phase, round=latest.c.round, site=latest.c.site))
    return select(latest, value.scalar_subquery().label(column)).order_by(latest.c.site)


def _select_masked_cohorts() -> Select[*tuple[Any, ...]]:
    round, other = ROUNDS.c, PARTICIPATIONS.alias("other")
    lost_committee = matching(ROUNDS, state="spent", protection="committee")
    awaits_update = exists().where(matching(other, run=round.run, round=round.number, phase="train", verdict="asked"))
    return (
        select(round.run, round.number, _PART.site)
        .join_from(ROUNDS, PARTICIPATIONS)
        .where(
            matching(ROUNDS, "base_sha256"),
            round.protection.not_in(("none", "homomorphic")),
            _PART.phase == "train",
            or_(round.run != bindparam("except_run"), round.state == "lost", lost_committee),
            or_(_PART.summed == 1, and_(_PART.verdict == "accepted", ~lost_committee)),
            or_(round.state != "collecting", and_(round.reason == "", ~awaits_update)),
        )
        .order_by(round.started, round.run, round.number)
    )
