"""Storage of an amendment. One transaction changes the plan, the run's sites and the work under way."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from sqlalchemy import bindparam, case, update

from ...core.notice import Notice
from ...errors import RunStateError
from ...plan import Cohort, Plan
from ...protos.messages import Work
from .audit_log import append_event
from .database import Connection, matching
from .database.schema import PARTICIPATIONS, ROUNDS, RUNS
from .participations import locate
from .records import REMOVED, Run
from .run_sites import add_site, remove_site
from .runs import RunRecords, insert_notice

REMOVED_REASON = "an operator removed the site from the run"
ATTEMPT_ENDED = "the run was amended"


@dataclass(frozen=True, slots=True)
class RoundChange:
    """The effect of an amendment on the open round.

    Attributes:
        number: The round.
        sizes: Its new target and quorum, if they change at once.
        ends_attempt: Whether a new attempt replaces the current one.
        opened_with: The cohort settings that the current attempt keeps, if it cannot follow the amended plan.
    """

    number: int
    sizes: tuple[int, int] | None = None
    ends_attempt: bool = False
    opened_with: Cohort | None = None


@dataclass(frozen=True, slots=True)
class AmendmentRecord:
    """Everything that an amendment stores.

    Attributes:
        plan: The amended plan.
        added: The added sites.
        removed: The removed sites.
        first_round: The first round in which the added sites can take part.
        cancelled: The work of the removed sites that is discarded, as (work, site).
        round: The effect on the open round, if any.
        changes: The old and new value of each changed key, for the audit log.
        operator: The name of the operator who acted.
        notice: The description of the amendment.
        sets_quorum: Whether the operator has stated a quorum, so that the run no longer waits for all sites.
    """

    plan: Plan
    added: tuple[str, ...]
    removed: tuple[str, ...]
    first_round: int
    cancelled: tuple[tuple[Work, str], ...]
    round: RoundChange | None
    changes: Mapping[str, object]
    operator: str
    notice: Notice
    sets_quorum: bool = False


def save_amendment(runs: RunRecords, id: str, record: AmendmentRecord) -> Run:
    """Store and audit an amendment, and return the run. Raise RunStateError if the run has finished or was stopped."""
    with runs.store.transaction(f"amending run {id}") as db:
        changed = db.execute(
            lambda: (
                update(RUNS)
                .where(matching(RUNS, "id", deletion=""), RUNS.c.state.not_in(("finished", "stopped")))
                .values(plan_json=bindparam("plan"), reason=case((RUNS.c.state == "running", ""), else_=RUNS.c.reason))
            ),
            id=id,
            plan=record.plan.model_dump_json(),
        ).rowcount
        if not changed:
            raise RunStateError(f"run {id} has ended")
        if record.sets_quorum:
            db.update(RUNS, {"id": id}, waits_for_all=0)
        for site in record.added:
            add_site(db, id, site, record.first_round)
        for site in record.removed:
            remove_site(db, id, site)
        # With a code, "absent" also refuses an upload that is already under way.
        for work, site in record.cancelled:
            db.update(
                PARTICIPATIONS,
                locate(work, site),
                verdict="absent",
                code=REMOVED,
                reason=REMOVED_REASON,
                sha256=None,
                contribution=None,
            )
        if record.round is not None:
            _change_round(db, id, record.round)
        insert_notice(db, id, record.notice)
        fields = {"operator": record.operator, "added": record.added, "removed": record.removed}
        append_event(db, runs.clock.now(), "run_amended", {"run": id, **fields, "changes": dict(record.changes)})
    return runs.find(id)


def _change_round(db: Connection, run: str, change: RoundChange) -> None:
    key = {"run": run, "number": change.number}
    if change.sizes is not None:
        db.update(ROUNDS, key, target=change.sizes[0], quorum=change.sizes[1])
    if change.ends_attempt:
        db.update(ROUNDS, key, reason=ATTEMPT_ENDED)
    if change.opened_with is not None:
        db.update(ROUNDS, key, opened_with=change.opened_with.model_dump_json())
