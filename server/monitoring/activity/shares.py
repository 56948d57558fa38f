"""The rounds in which each site's updates count.

An update counts in the round that aggregates it. That is a later round than its own if it was buffered or late.
``find_counting_round`` states the rule for one update, and ``count_rounds`` states it in SQL for a whole run.
"""

from __future__ import annotations

from sqlalchemy import ColumnElement, Select, case, func, select

from ....plan import Plan
from ....protos.messages import Phase
from ...storage.database import Store, matching
from ...storage.database.schema import PARTICIPATIONS, ROUNDS
from ...storage.records import Participation, Verdict

_COMPLETED = ("committed", "evaluated")


def find_counting_round(plan: Plan, number: int, part: Participation) -> int:
    """Return the round that aggregates a participation of round ``number`` once it completes, or 0 if none does."""
    if part.phase is not Phase.TRAIN or part.weight == 0:
        return 0
    if part.verdict is Verdict.ACCEPTED:
        return (part.combined_in or 0) if _buffers_updates(plan) else number
    if part.verdict is Verdict.LATE:  # a stored row may lack combined_in; its weight then shows that it was used
        return part.combined_in or (0 if part.weight is None else number + 1)
    return 0


def count_rounds(store: Store, run: str, plan: Plan) -> tuple[int, dict[str, int]]:
    """Return a run's number of completed rounds, and by site the number of those that aggregated its update."""
    ((num_rounds,),) = store.query(
        lambda: select(func.count()).where(matching(ROUNDS, "run", state=_COMPLETED)), run=run
    )
    if _buffers_updates(plan):
        rows = store.query(lambda: _select_counts(PARTICIPATIONS.c.combined_in), run=run)
    else:
        rows = store.query(lambda: _select_counts(PARTICIPATIONS.c.round), run=run)
    return num_rounds, {row[0]: row[1] for row in rows}


def _buffers_updates(plan: Plan) -> bool:
    """Return whether accepted updates wait at the server. Under secure aggregation, they wait at the sites."""
    return plan.buffer is not None and not plan.mode.hides_updates


def _select_counts(if_accepted: ColumnElement[int]) -> Select[str, int]:
    part = PARTICIPATIONS.c
    if_late = func.coalesce(part.combined_in, case((part.weight.is_not(None), part.round + 1)))
    number = case((part.verdict == "accepted", if_accepted), (part.verdict == "late", if_late))
    return (
        select(part.site, func.count())
        .join_from(PARTICIPATIONS, ROUNDS, matching(ROUNDS, run=part.run, number=number, state=_COMPLETED))
        .where(matching(PARTICIPATIONS, "run", phase="train"), part.weight.is_(None) | (part.weight != 0))
        .group_by(part.site)
    )
