"""Fitting a plan's cohort to the committee, and validation of the result."""

from __future__ import annotations

import math
from collections.abc import Iterator

from ...core.conflict import Conflict
from ...errors import ConfigError
from ...models.layout import Layout
from ...plan import DEFAULT_MIN_SITES, MIN_MASKED_SITES, Plan
from .limits import (
    DISTANCE_RULES,
    count_fewest_sites,
    count_quorum_floor,
    find_unsupported,
    is_large_enough,
    resolve_quorum,
)
from .protocol.descriptor import MAX_UPLOADS
from .protocol.quantise import MAX_DISTANCE_WEIGHT


def fit_cohort_to_committee(plan: Plan, num_sites: int) -> Plan:
    """Return the plan with the floor of its quorum in ``secure.min_sites``, and ``cohort.minimum`` at least as large.

    Stated sizes other than ``cohort.minimum`` are kept, and left for validation.

    Args:
        plan: Any plan. Only those with ``protection = "committee"`` and a supported rule change.
        num_sites: Number of sites that train in the federation, or 0 if unknown.
    """
    if plan.protection != "committee" or plan.gossip is not None or find_unsupported(plan.aggregator):
        return plan
    floor, cohort = _choose_quorum_floor(plan, num_sites), plan.cohort
    secure: dict[str, int] = {"min_sites": floor}
    if floor <= MIN_MASKED_SITES and plan.evaluation.protection == "masks":  # pooled metrics use the same limits
        secure |= {} if "min_honest" in plan.secure.model_fields_set else {"min_honest": 2}
    if plan.buffer is None and cohort.count is None and cohort.quorum is None:
        cohort = cohort.model_copy(update={"minimum": max(cohort.minimum, floor)})
    return plan.model_copy(update={"cohort": cohort, "secure": plan.secure.model_copy(update=secure)})


def _choose_quorum_floor(plan: Plan, num_sites: int) -> int:
    """Return the smallest quorum that exposes no site, if a full cohort's quorum reaches it, or else the rule's."""
    floor = count_quorum_floor(plan)
    if "min_sites" in plan.secure.model_fields_set:
        return floor
    if plan.cohort.quorum is not None:
        return max(floor, min(plan.cohort.quorum, DEFAULT_MIN_SITES))
    full = plan.cohort.count or max(plan.cohort.minimum, math.ceil(plan.cohort.fraction * num_sites))
    if plan.buffer is not None:
        full = min(plan.buffer.size, num_sites or plan.buffer.size)
    quorums = range(floor, resolve_quorum(plan, min(full, MAX_UPLOADS)) + 1)
    return next((quorum for quorum in quorums if is_large_enough(plan.aggregator, quorum)), floor)


def count_lowest_quorum(plan: Plan) -> int:
    """Return the fewest updates with which any round of a fitted plan can finish."""
    return plan.fewest_updates if plan.buffer is not None else resolve_quorum(plan, plan.cohort.sites_needed)


def list_committee_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Yield a conflict if the committee cannot compute the plan's rule, or else not with its numbers of updates."""
    if reason := find_unsupported(plan.aggregator):
        yield Conflict("committee/rule", f"protection 'committee': {reason}")
    elif reason := _check_sizes(plan):
        yield Conflict("committee/round-size", f"protection 'committee': {reason}")


def validate_committee_model(plan: Plan, sent: Layout) -> None:
    """Raise ConfigError if an upload with the layout ``sent`` is too large for the committee's rule."""
    rule = plan.aggregator.name
    if plan.protection == "committee" and rule in DISTANCE_RULES and sent.num_trainable > MAX_DISTANCE_WEIGHT:
        raise ConfigError(
            f"an update has {sent.num_trainable:,} values, but the committee supports at most {MAX_DISTANCE_WEIGHT:,} "
            f"with the rule {rule!r}",
            hint='train fewer parameters, as with LoRA, or set aggregator.name = "trimmed-mean"',
        )


def _check_sizes(plan: Plan) -> str | None:
    rule, floor = plan.aggregator, count_quorum_floor(plan)
    needs = f"{rule.name}{'' if rule.f is None else f' with f = {rule.f}'} needs {floor} updates"
    if floor > count_fewest_sites(rule):
        needs = f"secure.min_sites is {floor}"
    sizes = {
        "cohort.count": plan.cohort.count,
        "cohort.quorum": plan.cohort.quorum,
        "buffer.size": plan.buffer.size if plan.buffer else None,
    }
    for key, size in sizes.items():
        if size and size < floor:
            return f"{needs}, but {key} is {size}: raise it to {floor}"
    if (largest := max(floor, plan.cohort.minimum, *filter(None, sizes.values()))) > MAX_UPLOADS:
        return f"a round takes at most {MAX_UPLOADS} updates, but the plan needs {largest}: use a smaller cohort"
    return None
