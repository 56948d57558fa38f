"""Storage of runs and their notices.

Each state transition checks the current state in the same SQL statement, so a late writer cannot undo a decision.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Select, bindparam, func, select, true, update

from ...core.clock import Clock
from ...errors import RunStateError
from ...plan import Plan
from .audit_log import append_event
from .database import Connection, Store, Upsert, given, json_members, matching, select_by_prefix
from .database.schema import BASE_BLOBS, BASE_STATES, MAXIMISED_RUNS, NOTICES, ROUNDS, RUNS
from .database.statements import Statement
from .needed_blobs import map_needed_blobs
from .noise import forget_secrets
from .records import ALIVE, PLAN_LEVEL, Notice, Run, RunState, run_from

_LIST_HINT = "'foedus run ls' lists them"


@dataclass(frozen=True, slots=True)
class RunRecords:
    """Database access for runs. Each state transition is written to the audit log."""

    store: Store
    clock: Clock

    def create(
        self,
        plan: Plan,
        initial_sha256: str,
        id: str = "",
        base_blobs: Iterable[str] = (),
        lineage: str = "",
        submitter: str = "",
        *,
        waits_for_all: bool = False,
    ) -> Run:
        """Store a new run in the queued state, with a random id unless one is given. It keeps ``base_blobs`` in use."""
        id = id or secrets.token_hex(6)
        with self.store.transaction("creating a run") as db:
            db.insert(
                RUNS,
                id=id,
                name=plan.name,
                state=RunState.QUEUED,
                reason="",
                plan_json=plan.model_dump_json(),
                created=self.clock.now(),
                initial_sha256=initial_sha256,
                lineage=lineage,
                submitter=submitter,
                structure="",
                waits_for_all=waits_for_all,
                level=PLAN_LEVEL,
            )
            for sha256 in base_blobs:
                db.insert(BASE_BLOBS, run=id, sha256=sha256)
            append_event(db, self.clock.now(), "run_created", {"run": id, "plan": plan.name})
        return self.find(id)

    def find(self, id: str) -> Run:
        """Return the run with this id or unique id prefix, or raise NotFound.

        This also finds the remaining record of a deleted run, because sites may still send messages about it.
        """
        return self.store.cache.get("runs", id, lambda: self._find(lambda: select_by_prefix(RUNS), id))

    def find_listed(self, id: str) -> Run:
        """Like ``find``, but ignore deleted runs. Use it for ids that an operator gives."""
        return self._find(lambda: select_by_prefix(RUNS, RUNS.c.deletion == ""), id)

    def all(self, states: Iterable[RunState] = RunState) -> list[Run]:
        """Return the runs in these states, oldest first, except deleted ones."""
        wanted = frozenset(states)

        def load() -> list[Run]:
            found = (run for state in wanted for run in self._list(_select_in_state, state=state))
            return sorted(found, key=lambda run: (run.created, run.id))

        return list(self.store.cache.get("runs", ("all", wanted), load))

    def recent(self, number: int) -> list[Run]:
        """Return the latest runs, including deleted ones. Live runs come first, since an old run can be continued."""

        def load() -> list[Run]:
            live = self.all(ALIVE)[::-1][:number]
            return live + self._list(
                lambda: (
                    select(RUNS)
                    .where(RUNS.c.state.not_in(ALIVE))
                    .order_by(RUNS.c.created.desc(), RUNS.c.id.desc())
                    .limit(bindparam("number"))
                ),
                number=number - len(live),
            )

        return list(self.store.cache.get("runs", ("recent", number), load))

    def move(self, id: str, to: RunState, *, allowed: Iterable[RunState], reason: str = "") -> Run:
        """Change a run's state, or raise RunStateError if its current state is not in ``allowed``."""
        states = tuple(allowed)
        with self.store.transaction(f"setting run {id} to {to}") as db:
            changed = any(
                db.update(RUNS, {"id": id, "deletion": "", "state": state}, state=to, reason=reason).rowcount
                for state in states
            )
            if changed:
                if to in (RunState.FINISHED, RunState.STOPPED):  # a failed run needs its noise seeds to resume
                    forget_secrets(db, id)
                append_event(db, self.clock.now(), f"run_{to}", {"run": id, "reason": reason})
        run = self.find_listed(id)
        if not changed:
            state = f"already {to}" if run.state is to else f"{run.state} and its state cannot be changed to {to}"
            raise RunStateError(f"run {id} is {state}", hint=f"this action needs a run that is {' or '.join(states)}")
        return run

    def extend(self, finished: Run, extended: Run, notice: Notice) -> Run:
        """Store the extension of a finished run, with its notice, and set the run to running.

        Raises:
            RunStateError: The run has changed since ``finished`` was read.
        """
        id, plan = finished.id, extended.stated_plan.model_dump_json()
        with self.store.transaction(f"extending run {id}") as db:
            changed = db.update(
                RUNS,
                {"id": id, "state": RunState.FINISHED, "deletion": "", "extended_after": finished.extended_after},
                state=RunState.RUNNING,
                reason="",
                plan_json=plan,
                extended_after=extended.extended_after,
                calibrated_rounds=extended.calibrated_rounds,
            ).rowcount
            if not changed:
                raise RunStateError(f"run {id} was extended or deleted by another request")
            insert_notice(db, id, notice)
            fields = {"after": extended.extended_after, "rounds": extended.plan.rounds, "changes": notice.text}
            append_event(db, self.clock.now(), "run_extended", {"run": id, **fields})
        return self.find(id)

    def record_download(self, id: str, site: str, sha256: str) -> None:
        """Write to the audit log that a site is being sent a run's result."""
        with self.store.transaction("recording the download of a result") as db:
            fields = {"run": id, "site": site, "model": sha256, "actor": f"site:{site}"}
            append_event(db, self.clock.now(), "result_downloaded", fields)

    def set_reason(self, id: str, reason: str) -> None:
        """Record what a run is waiting for, without changing its state."""
        with self.store.transaction(f"explaining run {id}") as db:
            db.execute(
                lambda: update(RUNS).where(matching(RUNS, "id"), ~matching(RUNS, "reason")).values(given("reason")),
                id=id,
                reason=reason,
            )

    def set_structure(self, id: str, structure: str) -> Run:
        """Store the encoded structure of the run's model, unless it has one."""
        with self.store.transaction(f"settling the model structure of run {id}") as db:
            db.update(RUNS, {"id": id, "structure": ""}, structure=structure)
        return self.find(id)

    def replace_start(
        self, id: str, plan: Plan, initial_sha256: str, base_blobs: Iterable[str], base_state: str, notice: Notice
    ) -> None:
        """Give a run that has no round yet a plan and an initial model with a frozen base, and record why."""
        with self.store.transaction(f"freezing the base of run {id}") as db:
            db.update(RUNS, {"id": id}, plan_json=plan.model_dump_json(), initial_sha256=initial_sha256, structure="")
            for sha256 in base_blobs:
                db.insert(BASE_BLOBS, run=id, sha256=sha256)
            db.upsert(BASE_STATES, run=id, state_json=base_state)
            insert_notice(db, id, notice)
            append_event(db, self.clock.now(), "run_base_frozen", {"run": id, "model": initial_sha256})

    def add_notice(self, id: str, notice: Notice, round: int) -> bool:
        """Record that a notice occurred in a round, and return whether its code is new to the run."""
        with self.store.transaction(f"recording a notice of run {id}") as db:
            is_known = self.has_notice(id, notice.code)
            db.execute(
                lambda: Upsert(NOTICES, given("run", "code", "round", "level", "text")),
                run=id,
                code=notice.code,
                round=round,
                level=notice.level,
                text=notice.text,
            )
        return not is_known

    def has_notice(self, id: str, code: str) -> bool:
        """Return whether a notice with this code was recorded in any round of a run."""
        return bool(
            self.store.query(lambda: select(1).where(matching(NOTICES, "run", "code")).limit(1), run=id, code=code)
        )

    def list_notices(self, id: str) -> list[Notice]:
        """Return a run's recorded notices, one per code, oldest first."""
        return [Notice(*row) for row in self.store.query(_select_notices, run=id)]

    def list_metrics(self, id: str) -> list[str]:
        """Return the sorted names of the evaluation metrics reported in any round of a run."""
        return sorted(name for (name,) in self.store.query(_select_metric_names, run=id))

    def list_maximised(self) -> list[Run]:
        """Return the runs from schema 9 whose metric was maximised by default and that await ``correct_best``."""
        return self._list(
            lambda: (
                select(RUNS)
                .where(RUNS.c.id.in_(select(MAXIMISED_RUNS.c.run).filter_by(corrected=0)))
                .order_by(RUNS.c.id)
            )
        )

    def correct_best(self, id: str, best: tuple[str, float] | None) -> None:
        """Replace such a run's best model and value, or confirm them with None. A replaced model's file is kept."""
        with self.store.transaction(f"correcting the best model of run {id}") as db:
            if best is None:
                db.delete(MAXIMISED_RUNS, run=id)
                return
            db.update(MAXIMISED_RUNS, {"run": id}, corrected=1)
            db.update(RUNS, {"id": id}, best_sha256=best[0], best_value=best[1])
            append_event(db, self.clock.now(), "best_model_corrected", {"run": id, "model": best[0]})

    def blobs_in_use(self, id: str | None = None) -> set[str]:
        """Return the digests of the models, bases, patches and states that one run, or any, still needs."""
        return set[str]().union(*map_needed_blobs(self.store, id).values())

    def _find(self, statement: Statement, id: str) -> Run:
        return run_from(self.store.find_by_prefix(statement, id, "run", _LIST_HINT))

    def _list(self, statement: Statement, **values: object) -> list[Run]:
        return [run_from(row) for row in self.store.query(statement, **values)]


def insert_notice(db: Connection, id: str, notice: Notice) -> None:
    """Record a notice that belongs to no round, such as that of an amendment, in the caller's transaction."""
    db.insert(NOTICES, run=id, code=notice.code, round=0, level=notice.level, text=notice.text)


def _select_in_state() -> Select[*tuple[Any, ...]]:
    return select(RUNS).where(matching(RUNS, "state", deletion=""))


def _select_notices() -> Select[*tuple[Any, ...]]:
    notice = NOTICES.c
    num_rounds = func.count().filter(notice.round > 0).label("num_rounds")
    earliest = select(notice.code, func.min(notice.round).label("round"), num_rounds)
    first = earliest.where(matching(NOTICES, "run")).group_by(notice.code).subquery()
    return (
        select(notice.code, notice.text, notice.level, notice.round, first.c.num_rounds)
        .join_from(first, NOTICES, matching(NOTICES, "run", code=first.c.code, round=first.c.round))
        .order_by(notice.round, notice.code)
    )


def _select_metric_names() -> Select[str]:
    metrics = json_members(ROUNDS.c.evaluation_metrics)
    return select(metrics.c.key).distinct().join_from(ROUNDS, metrics, true()).where(matching(ROUNDS, "run"))
