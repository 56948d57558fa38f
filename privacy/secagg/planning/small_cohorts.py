"""Adjust a training plan's site sampling settings so that it can use secure aggregation.

``protection = "masks"`` is secure aggregation by pairwise masking. It needs three sites (``MIN_MASKED_SITES``): with
two, each could subtract its own update from the sum. ``cohort.count`` sites are sampled per round, ``minimum`` must
be available, and ``quorum`` must respond. Only asynchronous plans have a ``buffer``, of ``size`` updates per round.
"""

from __future__ import annotations

from ....plan import DEFAULT_MIN_SITES, MIN_MASKED_SITES, Plan


def fit_cohort_to_masks(plan: Plan) -> Plan:
    """Return the plan with at least three sites per round.

    Sizes that contradict a larger ``secure.min_sites`` are left for validation.
    """
    if plan.protection not in ("masks", "homomorphic") or plan.gossip is not None:
        return plan
    cohort, buffer = plan.cohort, plan.buffer
    if plan.secure.min_sites == MIN_MASKED_SITES:
        sizes = {"count": cohort.count, "quorum": cohort.quorum}
        if buffer is not None:
            buffer = buffer.model_copy(update={"size": max(MIN_MASKED_SITES, buffer.size)})
        elif not any(sizes.values()):
            sizes = {"minimum": cohort.minimum}
        cohort = cohort.model_copy(update={key: max(MIN_MASKED_SITES, size) for key, size in sizes.items() if size})
    return plan.model_copy(update={"cohort": cohort, "buffer": buffer})


def fit_quorum_to_federation(plan: Plan, num_sites: int) -> Plan:
    """Return the plan with a quorum of three if it is asynchronous and only three or four sites are enrolled.

    Otherwise a buffer of five (``DEFAULT_MIN_SITES``) or more would never reach its quorum. Explicit settings are kept.
    """
    if plan.protection != "masks" or plan.buffer is None:
        return plan
    explicit = plan.cohort.quorum is not None or "min_sites" in plan.secure.model_fields_set
    if explicit or not max(MIN_MASKED_SITES, plan.cohort.minimum) <= num_sites < DEFAULT_MIN_SITES:
        return plan
    plan = plan.model_copy(update={"cohort": plan.cohort.model_copy(update={"quorum": MIN_MASKED_SITES})})
    return plan.model_copy(update={"secure": plan.resolve_secure_defaults()})
