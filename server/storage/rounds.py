"""Storage of rounds and their state transitions.

Each transition is conditional on the current state, so a late writer cannot undo a decision.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Double, bindparam, cast, func, select, update

from ...core.clock import Clock
from ...core.protections import MODES, ProtectionMode
from ...core.valid_json import dump_json
from ...errors import NotFound
from ...plan import Protection
from ...protos.messages import Phase, Work
from .audit_log import append_event
from .database import Store, Upsert, given, json_value, matching
from .database.schema import NOISE_SECRETS, PARTICIPATIONS, ROUNDS, RUNS
from .database.statements import Statement
from .noise import record_release, to_audit_fields
from .participations import (
    ParticipationRecords,
    ask,
    erase_counts,
    locate,
    mark_aborted,
    mark_absent,
    mark_combined,
    mark_invalid,
    record_counted,
    record_scores,
)
from .records import NoisedRelease, Round, RoundState, UpdateScore, round_from
from .registry import update_reputations

CACHED_ROUNDS = 128  # each lists all available sites


@dataclass(frozen=True, slots=True)
class RoundRecords:
    """Database access for rounds. Each state transition is written to the audit log."""

    store: Store
    clock: Clock

    def all(self, run: str) -> list[Round]:
        """Return the rounds of a run in order."""
        return [round_from(row) for row in self.store.select(ROUNDS, run=run)]

    def last_model(self, run: str) -> tuple[int, str] | None:
        """Return the number and model digest of the latest committed round, if any."""
        rows = self.store.query(
            lambda: (
                select(ROUNDS.c.number, ROUNDS.c.model_sha256)
                .where(matching(ROUNDS, "run"), ROUNDS.c.model_sha256.is_not(None))
                .order_by(ROUNDS.c.number.desc())
                .limit(1)
            ),
            run=run,
        )
        return (rows[0]["number"], rows[0]["model_sha256"]) if rows else None

    def list_losses(self, run: str) -> list[float]:
        """Return the evaluation metric "loss" of the rounds that have one, in order."""
        rows = self.store.query(
            lambda: (
                select(cast(json_value(ROUNDS.c.evaluation_metrics, "loss"), Double))
                .where(matching(ROUNDS, "run"))
                .order_by(ROUNDS.c.number)
            ),
            run=run,
        )
        return [loss for (loss,) in rows if loss is not None]

    def num_done(self, run: str) -> int:
        """Return the number of rounds that are complete, including their evaluation."""
        rows = self.store.query(lambda: select(func.count()).where(matching(ROUNDS, "run", state="evaluated")), run=run)
        return int(rows[0][0])

    def last(self, run: str) -> Round | None:
        """Return the latest round, if any."""
        found = self._select(
            "last",
            lambda: select(ROUNDS).where(matching(ROUNDS, "run")).order_by(ROUNDS.c.number.desc()).limit(1),
            run=run,
        )
        return found[0] if found else None

    def list_committed(self, run: str) -> list[Round]:
        """Return the rounds whose model awaits evaluation, in order."""
        found = self._select(
            "committed",
            lambda: select(ROUNDS).where(matching(ROUNDS, "run", state="committed")).order_by(ROUNDS.c.number),
            run=run,
        )
        return list(found)

    def find(self, run: str, number: int) -> Round | None:
        found = self._select(
            "one", lambda: select(ROUNDS).where(matching(ROUNDS, "run", "number")), run=run, number=number
        )
        return found[0] if found else None

    def bases(self, run: str, numbers: Collection[int]) -> dict[int, str]:
        """Return the digest of the base model of each given round."""
        rows = self.store.query(
            lambda: select(ROUNDS.c.number, ROUNDS.c.base_sha256).where(
                matching(ROUNDS, "run"), ROUNDS.c.number >= bindparam("first")
            ),
            run=run,
            first=min(numbers, default=0),
        )
        return {row["number"]: row["base_sha256"] for row in rows if row["number"] in numbers}

    def open(
        self,
        run: str,
        number: int,
        *,
        available: Iterable[str],
        cohort: Collection[str],
        target: int,
        quorum: int,
        protection: Protection,
        base_sha256: str,
        base_optimizer_sha256: str | None,
        base_aggregator_sha256: str | None,
        trains: bool = True,
    ) -> Round:
        """Record an attempt at a round and its cohort. Call this before sending any assignment.

        A retry starts from the same model, so it keeps accepted updates. Under secure aggregation it has new keys and
        discards them, but keeps the updates that sites have prepared and not yet masked. A synchronous committee round
        keeps its contributions; an asynchronous one has an empty ``cohort`` and chooses among the ready sites again.

        Unless it ``trains``, the round opens with its base model committed, and the cohort is asked to evaluate that.
        """
        with self.store.transaction(f"opening round {number} of run {run}") as db:
            db.execute(
                _open_attempt,
                run=run,
                number=number,
                target=target,
                quorum=quorum,
                available=json.dumps(sorted(available)),
                protection=protection,
                base_sha256=base_sha256,
                base_optimizer_sha256=base_optimizer_sha256,
                base_aggregator_sha256=base_aggregator_sha256,
                started=self.clock.now(),
            )
            db.execute(
                lambda: PARTICIPATIONS.delete().where(
                    matching(PARTICIPATIONS, "run", "round"),
                    matching(PARTICIPATIONS, phase="train")
                    & ((bindparam("keeps") == 0) | (PARTICIPATIONS.c.verdict != "accepted"))
                    | matching(PARTICIPATIONS, phase="prepare")
                    & PARTICIPATIONS.c.verdict.not_in(("asked", "accepted")),
                ),
                run=run,
                round=number,
                keeps=_keeps_uploads(MODES[protection], bool(cohort)),
            )
            if trains:
                ask(db, Work(run, number, Phase.TRAIN), cohort)
            else:
                db.execute(
                    lambda: (
                        update(ROUNDS)
                        .where(matching(ROUNDS, "run", "number"))
                        .values(state="committed", model_sha256=ROUNDS.c.base_sha256)
                    ),
                    run=run,
                    number=number,
                )
                ask(db, Work(run, number, Phase.EVALUATE), cohort)
            append_event(db, self.clock.now(), "round_opened", {"run": run, "round": number, "cohort": sorted(cohort)})
        return self._existing_round(run, number)

    def ask_prepared(self, run: str, number: int, ready: Collection[tuple[int, str]]) -> None:
        """Request updates that sites have trained and kept, as (round of assignment, site), for secure aggregation."""
        sites = sorted(site for _, site in ready)
        with self.store.transaction(f"requesting prepared updates in round {number} of run {run}") as db:
            mark_combined(db, run, number, ready, Phase.PREPARE)
            ask(db, Work(run, number, Phase.TRAIN), sites)
            append_event(db, self.clock.now(), "sites_ready", {"run": run, "round": number, "cohort": sites})

    def fail(self, run: str, number: int, reason: str) -> None:
        """Record why an attempt failed. The round stays open for a retry."""
        with self.store.transaction(f"failing round {number} of run {run}") as db:
            db.update(ROUNDS, {"run": run, "number": number}, reason=reason)
            append_event(db, self.clock.now(), "round_failed", {"run": run, "round": number, "reason": reason})

    def abort_unmasked(
        self,
        run: str,
        number: int,
        *,
        code: str,
        reason: str,
        summed: Collection[str],
        blamed: Collection[str],
        marked: Collection[str],
        memory: float,
        noised: NoisedRelease | None = None,
        state: RoundState = RoundState.SPENT,
    ) -> Round:
        """End a round without a model (state "spent") after its secure aggregate was, or may have been, unmasked.

        Args:
            run, number: The round.
            code, reason: Cause of the failure.
            summed: Sites whose updates are in the aggregate.
            blamed: Sites known to have corrupted it.
            marked: Sites whose rejection rate rises, with decay ``memory``.
            noised: Privacy loss of the aggregate, if it was noised.
            state: In any other state, the round has its base model as its result.
        """
        with self.store.transaction(f"ending round {number} of run {run}") as db:
            changed = db.execute(
                lambda: (
                    update(ROUNDS)
                    .where(matching(ROUNDS, "run", "number", state=("collecting", "closed")))
                    .values(state="spent", **given("reason", "finished"))
                ),
                run=run,
                number=number,
                reason=reason,
                finished=self.clock.now(),
            ).rowcount
            if changed:
                if noised is not None:
                    record_release(db, run, number, noised)
                if state is not RoundState.SPENT:
                    db.execute(
                        lambda: (
                            update(ROUNDS)
                            .where(matching(ROUNDS, "run", "number"))
                            .values(
                                state=bindparam("state"),
                                model_sha256=ROUNDS.c.base_sha256,
                                optimizer_sha256=ROUNDS.c.base_optimizer_sha256,
                                aggregator_sha256=ROUNDS.c.base_aggregator_sha256,
                            )
                        ),
                        run=run,
                        number=number,
                        state=state,
                    )
                mark_aborted(db, Work(run, number, Phase.TRAIN), code, reason, summed, blamed)
                update_reputations(db, dict.fromkeys(marked, True), memory)
                fields = {
                    "reason": reason,
                    "summed": sorted(summed),
                    "blamed": sorted(blamed),
                    **to_audit_fields(noised),
                }
                append_event(db, self.clock.now(), "round_spent", {"run": run, "round": number, **fields})
        return self._existing_round(run, number)

    def list_aborted_before(self, run: str, number: int) -> list[Round]:
        """Return the consecutive aborted rounds just before a round, newest first. They share its base model.

        Rounds that were lost in a restore do not interrupt the sequence.
        """
        found: list[Round] = []
        while (round := self.find(run, number := number - 1)) and round.state in (RoundState.SPENT, RoundState.LOST):
            if round.state is RoundState.SPENT:
                found.append(round)
        return found

    def close(
        self,
        run: str,
        number: int,
        absent: Mapping[str, str],
        noise_secret: bytes | None = None,
        buffered: Collection[tuple[int, str]] = (),
    ) -> Round:
        """Fix the set of updates to aggregate.

        Args:
            run, number: The round.
            absent: Reason for each missing site.
            noise_secret: Noise seed. It is stored now so that the same updates get the same noise after a crash.
            buffered: Updates of an asynchronous run, as (round of assignment, site).
        """
        with self.store.transaction(f"closing round {number} of run {run}") as db:
            mark_absent(db, Work(run, number, Phase.TRAIN), absent)
            mark_combined(db, run, number, buffered)
            mark_invalid(db, run, number)
            changed = db.update(ROUNDS, {"run": run, "number": number, "state": "collecting"}, state="closed").rowcount
            if changed and noise_secret is not None:
                db.upsert(NOISE_SECRETS, run=run, round=number, secret=noise_secret)
            append_event(db, self.clock.now(), "round_closed", {"run": run, "round": number, "absent": sorted(absent)})
        return self._existing_round(run, number)

    def commit(
        self,
        run: str,
        number: int,
        *,
        model_sha256: str,
        optimizer_sha256: str | None,
        aggregator_sha256: str | None,
        metrics: Mapping[str, float],
        scores: Mapping[str, UpdateScore],
        memory: float,
        evaluates: bool = True,
        noised: NoisedRelease | None = None,
    ) -> Round:
        """Store a round's model digests, metrics and update scores atomically, unless it is already committed.

        Scored and invalid updates also change their sites' rejection rates, with decay ``memory``. If ``evaluates`` is
        false, this completes the round.
        """
        with self.store.transaction(f"committing round {number} of run {run}") as db:
            changed = db.update(
                ROUNDS,
                {"run": run, "number": number, "state": RoundState.CLOSED},
                state=RoundState.COMMITTED if evaluates else RoundState.EVALUATED,
                model_sha256=model_sha256,
                optimizer_sha256=optimizer_sha256,
                aggregator_sha256=aggregator_sha256,
                training_metrics=json.dumps(dict(metrics)),
                finished=self.clock.now(),
            ).rowcount
            if changed:
                if noised is not None:
                    record_release(db, run, number, noised)
                record_scores(db, run, scores)
                record_counted(db, run, number, scores)
                rejected = {site: bool(result.reason) for site, result in scores.items()}
                invalid = ParticipationRecords(self.store, self.clock).list_invalid(run, number)
                update_reputations(db, rejected | dict.fromkeys(invalid, True), memory)
                append_event(
                    db,
                    self.clock.now(),
                    "round_committed",
                    {
                        "run": run,
                        "round": number,
                        "model": model_sha256,
                        "weights": {site: result.weight for site, result in scores.items()},
                        "left_out": {site: result.score for site, result in scores.items() if result.reason},
                        **to_audit_fields(noised),
                    },
                )
        return self._existing_round(run, number)

    def ask(self, work: Work, cohort: Iterable[str]) -> None:
        """Record further assignments in an open round, such as evaluation."""
        with self.store.transaction(f"asking for {work}") as db:
            ask(db, work, cohort)

    def ask_with_clocks(self, work: Work, clocks: Mapping[str, int]) -> None:
        """Record further assignments in an asynchronous round, with each site's logical clock."""
        with self.store.transaction(f"asking for {work}") as db:
            ask(db, work, clocks, clocks)

    def finish_evaluation(
        self,
        run: str,
        number: int,
        *,
        metrics: Mapping[str, float],
        absent: Mapping[str, str],
        best: tuple[str, float | None] | None,
        selection: str = "",
        pooled: Mapping[str, Any] | None = None,
    ) -> Round:
        """Close a round's evaluation, and erase the sites' counts.

        ``best`` is (model digest, metric value) if the model is the best so far. ``selection``, unless empty, replaces
        ``Run.selection``.
        """
        with self.store.transaction(f"evaluating round {number} of run {run}") as db:
            mark_absent(db, Work(run, number, Phase.EVALUATE), absent)
            db.update(
                ROUNDS,
                {"run": run, "number": number, "state": RoundState.COMMITTED},
                state=RoundState.EVALUATED,
                evaluation_metrics=json.dumps(dict(metrics)),
                pooled=dump_json(pooled) if pooled else "",
                finished=self.clock.now(),
            )
            erase_counts(db, run, number)
            if best is not None:
                db.update(RUNS, {"id": run}, best_sha256=best[0], best_value=best[1])
            if selection:
                db.update(RUNS, {"id": run}, selection=selection)
            append_event(
                db, self.clock.now(), "round_evaluated", {"run": run, "round": number, "metrics": dict(metrics)}
            )
        return self._existing_round(run, number)

    def ask_again(self, work: Work, site: str) -> None:
        """Reset an accepted update whose file is lost or damaged, so that it is requested again."""
        with self.store.transaction(f"asking {site} again for {work}") as db:
            db.update(PARTICIPATIONS, locate(work, site), verdict="asked", sha256=None, combined_in=None)
            # The update may be from an earlier round, so reopen by state. A run has at most one closed round.
            db.update(ROUNDS, {"run": work.run, "state": "closed"}, state="collecting")
            append_event(db, self.clock.now(), "work_asked_again", {"run": work.run, "round": work.round, "site": site})

    def _select(self, name: str, statement: Statement, **values: object) -> tuple[Round, ...]:
        def load() -> tuple[Round, ...]:
            return tuple(map(round_from, self.store.query(statement, **values)))

        return self.store.cache.get("rounds", (name, *values.values()), load, CACHED_ROUNDS)

    def _existing_round(self, run: str, number: int) -> Round:
        round = self.find(run, number)
        if round is None:
            raise NotFound(f"run {run} has no round {number}")
        return round


def _open_attempt() -> Upsert:
    bases = given("base_sha256", "base_optimizer_sha256", "base_aggregator_sha256")
    first = {"state": "collecting", "attempt": 1, "training_metrics": "{}", "evaluation_metrics": "{}"}
    each = {**given("target", "quorum", "available"), "reason": "", "opened_with": ""}
    values = {**given("run", "number", "protection", "started"), **bases, **first, **each}
    return Upsert(ROUNDS, values, each | {"attempt": ROUNDS.c.attempt + 1})


def _keeps_uploads(mode: ProtectionMode, has_cohort: bool) -> bool:
    """Return whether a retry keeps the accepted uploads. A session has new keys, and ready sites are chosen again."""
    return not mode.hides_updates or (has_cohort and not mode.uses_session)
