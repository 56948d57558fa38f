"""Validation of a plan and its model against the limits of ``groups``, ``sketch`` and ``shares``."""

from __future__ import annotations

import math
from collections.abc import Iterator

from ....errors import ConfigError
from ....models.layout import Layout
from ....plan import Plan
from ....privacy.secagg.parameters.colluders import MIN_HONEST, resolve_colluders
from ..parameters.groups import check_grouping, min_selected_groups
from ..parameters.share_thresholds import MAX_HOLDERS, answers_needed, check_tolerances
from ..parameters.sketch import check_sketch_scale
from ..protocol.share_sizes import GROUPED_RULES, MAX_COORDINATES, UNEQUAL_RULES, check_shares_scale
from .session import resolve_packing, resolve_tolerances, selected_group_size

# Rules that need only distances, and output the unweighted mean of the selected updates.
SKETCH_RULES = ("multi-krum", "bulyan-selection", "mda", "mean")
# The shares mode also supports distance-based weights, and a second stage on group means.
SHARES_RULES = (*SKETCH_RULES, *UNEQUAL_RULES, *GROUPED_RULES)


def _check_scale(plan: Plan, num_coordinates: int) -> str | None:
    secure, protection = plan.secure, plan.protection
    if secure.scale is None or protection not in ("sketch", "shares"):
        return None
    if protection == "sketch":
        return check_sketch_scale(secure.scale, secure.clip_norm, num_coordinates)
    packing = resolve_packing(plan, plan.cohort.sites_needed)
    return check_shares_scale(secure.scale, secure.clip_norm, num_coordinates, packing)


def _find_unsupported_rule(plan: Plan) -> str | None:
    """Return why the mode "sketch" or "shares" cannot compute the plan's rule, or None if it can."""
    name, shares = plan.aggregator.name, plan.protection == "shares"
    allowed = SHARES_RULES if shares else SKETCH_RULES
    if name in allowed:
        return None
    if name == "krum":
        return "aggregator 'krum' selects one update, which would reveal it: use multi-krum"
    if name in GROUPED_RULES:
        return (
            f"aggregator {name!r} needs several sums, but only one can be unmasked: use "
            "bulyan-selection (its first stage), or protection 'shares' or 'groups'"
        )
    verb = "weight" if shares else "select"
    return f"aggregator {name!r} does more than {verb} updates by distance: use one of {', '.join(allowed)}"


def count_selected(plan: Plan, n: int) -> int:
    """Return how many of n updates the plan's rule selects."""
    f = plan.aggregator.f or 0
    match plan.aggregator.name:
        case "multi-krum":
            return plan.aggregator.m or n - f - 2
        case "mda":
            return n - f
        case "bulyan" | "bulyan-selection":
            return count_bulyan_selected(plan, n)
        case _:
            return n


def _min_sum_size(plan: Plan, n: int) -> int:
    """Return the minimum number of updates in a sum under the default ``SumPolicy``."""
    return max(plan.secure.min_sites, resolve_colluders(plan, n) + MIN_HONEST, -(-n // 2))


def check_selected_grouping(plan: Plan) -> str | None:
    """Return why some possible cohort yields too few groups for Bulyan over shares, or None if none does."""
    f = plan.aggregator.f or 0
    for size, invited in _iter_cohorts(plan):
        selected, group = (
            _min_bulyan_selected(plan, invited, plan.cohort.quorum or size),
            selected_group_size(plan, invited),
        )
        if selected < min_selected_groups(f) * group:
            return (
                f"aggregator {plan.aggregator.name!r} selects {selected} of {invited} updates, but needs "
                f"{min_selected_groups(f)} groups of {group} to tolerate {f} Byzantine: {_suggest_cohort(plan)}"
            )
    return None


def count_bulyan_selected(plan: Plan, num_updates: int) -> int:
    """Return the number of updates that Bulyan's first stage selects."""
    return num_updates - 2 * (plan.aggregator.f or 0) - (0 if plan.aggregator.selections == "n-2f" else 2)


def _iter_cohorts(plan: Plan) -> Iterator[tuple[int, int]]:
    """Yield each possible cohort size, and the number of sites invited for it with over-selection."""
    cohort = plan.cohort
    for size in [cohort.count] if cohort.count else range(cohort.sites_needed, MAX_HOLDERS + 1):
        yield size, max(size, min(MAX_HOLDERS, math.ceil(size * (1 + cohort.over_selection))))


def _min_bulyan_selected(plan: Plan, invited: int, quorum: int) -> int:
    """Return the size of the smallest selection, given the quorum and the responses needed to decode products."""
    tolerances = resolve_tolerances(plan, invited)
    needed = answers_needed(tolerances.privacy_threshold, tolerances.wrong_holders, resolve_packing(plan, invited))
    return count_bulyan_selected(plan, min(invited, max(quorum, needed)))


def _suggest_cohort(plan: Plan) -> str:
    """Suggest the smallest valid cohort that tolerates the same number of dropouts."""
    dropouts, groups = (
        plan.cohort.sites_needed - plan.cohort.fewest_updates,
        min_selected_groups(plan.aggregator.f or 0),
    )
    for n in range(plan.cohort.sites_needed, MAX_HOLDERS + 1):
        if _min_bulyan_selected(plan, n, n - dropouts) >= groups * selected_group_size(plan, n):
            return f"set cohort.count to {n}" + (f" and cohort.quorum to {n - dropouts}" if dropouts else "")
    return "lower aggregator.f or secure.colluders"


def find_frozen_conflicts(plan: Plan) -> dict[str, tuple[bool, str]]:
    """Return, for each limit of the plan's mode, whether the plan misses it and why."""
    rule, n = plan.aggregator, plan.cohort.fewest_updates
    if plan.protection == "groups":
        invited = plan.cohort.sites_needed
        fault = check_grouping(
            invited,
            plan.secure.group_size,
            byzantine=rule.f or 0,
            colluders=resolve_colluders(plan, invited),
            rule=rule.name,
            away=invited - n,
            min_sites=plan.secure.min_sites,
        )
        return {"grouping": (fault is not None, f"{fault}")}
    # "sketch" or "shares": the rule scores secret-shared random projections or full updates
    shares = plan.protection == "shares"
    n = plan.cohort.sites_needed if shares else n
    tolerances = resolve_tolerances(plan, n)
    fault = check_tolerances(
        n,
        byzantine=rule.f or 0,
        privacy_threshold=tolerances.privacy_threshold,
        dropouts=tolerances.dropouts,
        wrong_holders=tolerances.wrong_holders,
        packing=resolve_packing(plan, n) if shares else 1,
    )
    if (unsupported := _find_unsupported_rule(plan)) is not None:
        return {"rule": (True, unsupported)}
    selected, least = count_selected(plan, n), _min_sum_size(plan, n)
    small = check_selected_grouping(plan) if rule.name in GROUPED_RULES else None
    return {
        "selected": (
            selected < least,
            f"aggregator {rule.name!r} selects {selected} of {n} updates, but sites require {least} in a "
            "sum: raise cohort.quorum (or minimum), or lower aggregator.f",
        ),
        "tolerances": (fault is not None, f"{fault}"),
        "grouping": (small is not None, f"{small}"),
    }


def validate_frozen_model(plan: Plan, layout: Layout) -> None:
    """Raise ConfigError if the model or ``secure.scale`` is too large for the field of ``sketch`` and ``shares``."""
    if plan.protection == "shares" and layout.num_trainable > MAX_COORDINATES:
        raise ConfigError(
            f"protection 'shares': the model has {layout.num_trainable} trainable values, expected at most "
            f"{MAX_COORDINATES}: rounding error would dominate the updates of a larger model",
            hint="use protection 'sketch', or a smaller model",
        )
    if (fault := _check_scale(plan, layout.num_trainable)) is not None:
        raise ConfigError(
            f"protection {plan.protection!r}: with secure.scale {plan.secure.scale:g} {fault}",
            hint="remove secure.scale to use the largest scale that fits",
        )
