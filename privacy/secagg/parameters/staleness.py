"""Asynchronous secure aggregation: the plan of one buffered round, and limits on staleness weights."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ....plan import Plan


def to_round_plan(plan: Plan) -> Plan:
    """Convert an asynchronous secure plan to a synchronous one with the buffer as cohort. Others are unchanged."""
    if plan.buffer is None or plan.protection == "none":
        return plan
    size = plan.buffer.size
    cohort = plan.cohort.model_copy(update={"count": size, "minimum": size, "quorum": plan.fewest_updates})
    return plan.model_copy(update={"coordinator": "synchronous", "buffer": None, "cohort": cohort})


def is_balanced(weights: Collection[int], least: int) -> bool:
    """Return whether a weighted sum hides each update as well as an unweighted sum of ``least`` updates.

    The condition is Σw² >= least · max(w)²: no independent update contributes over 1/least of the sum's variance.
    """
    return sum(weight**2 for weight in weights) >= least * max(weights) ** 2


def balance_weights(weights: Sequence[int], least: int) -> tuple[int, ...]:
    """Cap the largest weights until they satisfy ``is_balanced``, or until all are equal."""
    capped = tuple(weights)
    while len(set(capped)) > 1 and not is_balanced(capped, least):
        cap = sorted(set(capped))[-2]
        capped = tuple(min(weight, cap) for weight in capped)
    return capped
