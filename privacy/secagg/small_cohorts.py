"""Adapt the cohort of a plan that was written for plain training to masking."""

from __future__ import annotations

from ...plan import MIN_MASKED_SITES, Plan


def fit_cohort_to_masks(plan: Plan) -> Plan:
    """Raise cohort and buffer sizes below three to three, and drop late updates, which belong to no masked sum.

    Sizes that contradict an explicit ``secure.min_sites`` are left for validation to reject.
    """
    if plan.protection != "masks" or plan.gossip is not None:
        return plan
    cohort, buffer = plan.cohort, plan.buffer
    if buffer is None:
        cohort = cohort.model_copy(update={"late": "drop"})
    if plan.secure.min_sites == MIN_MASKED_SITES:
        sizes = {"count": cohort.count, "quorum": cohort.quorum}
        if buffer is not None:
            buffer = buffer.model_copy(update={"size": max(MIN_MASKED_SITES, buffer.size)})
        elif not any(sizes.values()):
            sizes = {"minimum": cohort.minimum}
        cohort = cohort.model_copy(update={key: max(MIN_MASKED_SITES, size) for key, size in sizes.items() if size})
    return plan.model_copy(update={"cohort": cohort, "buffer": buffer})
