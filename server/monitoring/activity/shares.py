"""The rounds in which each site's updates count.

An update counts in the round that aggregates it. That is a later round than its own if it was buffered or late.
``find_counting_round`` states the rule for one update, and ``count_rounds`` states it in SQL for a whole run.
"""

from __future__ import annotations

from ....plan import Plan
from ....protos.messages import Phase
from ...storage.database import Store
from ...storage.records import Participation, Verdict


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
        "SELECT count(*) FROM rounds WHERE run = ? AND state IN ('committed', 'evaluated')", run
    )
    rows = store.query(
        "SELECT site, count(*) FROM participations p JOIN rounds r ON r.run = p.run AND r.number = CASE "
        "WHEN verdict = 'accepted' THEN CASE WHEN ?2 = 1 THEN combined_in ELSE round END "
        "WHEN verdict = 'late' THEN coalesce(combined_in, CASE WHEN weight IS NOT NULL THEN round + 1 END) END "
        "WHERE p.run = ?1 AND phase = 'train' AND (weight IS NULL OR weight <> 0) "
        "AND r.state IN ('committed', 'evaluated') GROUP BY site",
        run,
        _buffers_updates(plan),
    )
    return num_rounds, {row[0]: row[1] for row in rows}


def _buffers_updates(plan: Plan) -> bool:
    """Return whether accepted updates wait at the server. Under secure aggregation, they wait at the sites."""
    return plan.buffer is not None and not plan.mode.hides_updates
