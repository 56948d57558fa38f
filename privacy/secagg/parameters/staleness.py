"""Secure sums of updates that lay ready, from models of different age: what the plan asks of one, what each weighs."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ....plan import Plan


def to_round_plan(plan: Plan) -> Plan:
    """An asynchronous run's plan as that of a round that asks those who are ready; any other as it is."""
    if plan.buffer is None or plan.protection == "none":
        return plan
    size = plan.buffer.size
    asked = plan.cohort.model_copy(update={"count": size, "minimum": size, "quorum": plan.fewest_updates})
    return plan.model_copy(update={"coordinator": "synchronous", "buffer": None, "cohort": asked})


def is_balanced(weights: Collection[int], least: int) -> bool:
    """Whether a sum with these weights hides each update as one of ``least`` that weigh the same does.

    Σw² >= least · w² for the largest w: of independent updates no single one is then more of the sum than there.
    """
    return sum(weight**2 for weight in weights) >= least * max(weights) ** 2


def balance_weights(weights: Sequence[int], least: int, fewest: int) -> tuple[int, ...]:
    """The weights, the larger ones lowered until a sum of any ``fewest`` of them hides each update in it, as one of
    ``least`` alike; where that cannot be, all are alike."""
    found = tuple(weights)
    while len(set(found)) > 1 and not is_balanced((max(found), *sorted(found)[: fewest - 1]), least):
        most = sorted(set(found))[-2]
        found = tuple(min(weight, most) for weight in found)
    return found
