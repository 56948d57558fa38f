"""Whether a run can be done with updates that the server does not see: asked of a plan before anything begins.

Whether those who are selected make enough groups, in every cohort that a plan may draw: Bulyan over shares.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager

from ....errors import ConfigError
from ....layout import Layout
from ....plan import Plan
from ..parameters.fixed_point import supports_fixed_point
from ..parameters.groups import check_grouping, count_surviving_groups, min_selected_groups
from ..parameters.share_thresholds import MAX_HOLDERS, answers_needed, check_tolerances
from ..parameters.sketch import check_sketch_scale
from ..parameters.staleness import to_round_plan
from ..protocol.share_sizes import GROUPED_RULES, MAX_COORDINATES, UNEQUAL_RULES, check_shares_scale
from .fallback import make_fallback_plan
from .session import MIN_HONEST, resolve_colluders, resolve_packing, resolve_tolerances, selected_group_size


def check_selected_grouping(plan: Plan) -> str | None:
    """What is wrong with the first cohort that may have too few groups of those selected, in one sentence, or None."""
    f = plan.aggregator.f or 0
    for size, asked in _cohorts(plan):
        selected, group = _selected(plan, asked, plan.cohort.quorum or size), selected_group_size(plan, asked)
        if selected < min_selected_groups(f) * group:
            return (
                f"aggregator {plan.aggregator.name!r} selects {selected} updates where {asked} are asked, and needs "
                f"{min_selected_groups(f)} groups of {group} that hide an update each, with f = {f}: {_mend(plan)}"
            )
    return None


def count_bulyan_selected(plan: Plan, num_updates: int) -> int:
    """How many of so many updates Bulyan's first stage selects."""
    return num_updates - 2 * (plan.aggregator.f or 0) - (0 if plan.aggregator.selections == "n-2f" else 2)


def _cohorts(plan: Plan) -> Iterator[tuple[int, int]]:
    """How many updates a round may want, and how many sites it then asks; no more than can share."""
    cohort = plan.cohort
    for size in [cohort.count] if cohort.count else range(cohort.sites_needed, MAX_HOLDERS + 1):
        yield size, max(size, min(MAX_HOLDERS, math.ceil(size * (1 + cohort.over_selection))))


def _selected(plan: Plan, asked: int, quorum: int) -> int:
    """The fewest that a round may select: of its quorum, and of as many as it takes to decode products."""
    reserves = resolve_tolerances(plan, asked)
    needed = answers_needed(reserves.privacy_threshold, reserves.wrong_holders, resolve_packing(plan, asked))
    return count_bulyan_selected(plan, min(asked, max(quorum, needed)))


def _mend(plan: Plan) -> str:
    """The fewest sites that would do, with as many of them away."""
    away, groups = plan.cohort.sites_needed - plan.cohort.fewest_updates, min_selected_groups(plan.aggregator.f or 0)
    for n in range(plan.cohort.sites_needed, MAX_HOLDERS + 1):
        if _selected(plan, n, n - away) >= groups * selected_group_size(plan, n):
            return f"set cohort.count to {n}" + (f" and cohort.quorum to {n - away}" if away else "")
    return "lower f, or assume fewer to collude"


# What decides by distances alone, and whose decision is a plain mean of those it selects.
SKETCH_RULES = ("multi-krum", "bulyan-selection", "mda", "mean")
# What decides by distances alone, though it weighs one more than another; or by those, and then by means of groups.
SHARES_RULES = (*SKETCH_RULES, *UNEQUAL_RULES, *GROUPED_RULES)


def validate_secagg_plan(plan: Plan) -> None:
    """Refuse what cannot be done under the plan's protection.

    Raises:
        ConfigError: with the first such thing, and what to do about it.
    """
    plan = to_round_plan(plan)
    for wrong, reason in (*_always(plan), *_by_mode(plan)):
        if wrong:
            raise ConfigError(f"protection {plan.protection!r}: {reason}")
    if (fallback := make_fallback_plan(plan)) is not None:
        with _saying_that_sites_rest(plan, fallback):
            validate_secagg_plan(fallback)


def validate_secagg_model(plan: Plan, layout: Layout) -> None:
    """Refuse a model of which a secure sum would leave something out, or whose updates are too long for it.

    Args:
        plan: the run's.
        layout: of the model.

    Raises:
        ConfigError: it has buffers that the mode cannot average, or too many values; or the plan's scale is too
            fine for its updates.
    """
    if (fallback := make_fallback_plan(plan)) is not None:
        with _saying_that_sites_rest(plan, fallback):
            validate_secagg_model(fallback, layout)
    others = layout.num_buffers + layout.num_counters
    if plan.protection != "none" and others and plan.aggregator.buffers != "local" and not supports_fixed_point(plan):
        raise ConfigError(
            f"protection {plan.protection!r}: the model has {others} values in buffers and counters, which only "
            "'masks' and 'groups' without noise can aggregate",
            hint='set aggregator.buffers to "local", so that each site keeps its own',
        )
    if plan.protection == "shares" and layout.num_trainable > MAX_COORDINATES:
        raise ConfigError(
            f"protection 'shares': the model has {layout.num_trainable} trainable values, expected at most "
            f"{MAX_COORDINATES}: of a longer update so few steps fit into the field that rounding would drown it",
            hint="take protection 'sketch', or a smaller model",
        )
    if (fault := _scale_fault(plan, layout.num_trainable)) is not None:
        raise ConfigError(
            f"protection {plan.protection!r}: with secure.scale {plan.secure.scale:g} {fault}",
            hint="leave secure.scale out: the finest that fits is taken then",
        )


def _scale_fault(plan: Plan, num_coordinates: int) -> str | None:
    wanted, protection = plan.secure, plan.protection
    if wanted.scale is None or protection not in ("sketch", "shares"):
        return None
    if protection == "sketch":
        return check_sketch_scale(wanted.scale, wanted.clip_norm, num_coordinates)
    packing = resolve_packing(plan, plan.cohort.sites_needed)
    return check_shares_scale(wanted.scale, wanted.clip_norm, num_coordinates, packing)


@contextmanager
def _saying_that_sites_rest(plan: Plan, fallback: Plan) -> Iterator[None]:
    try:
        yield
    except ConfigError as error:
        asked, left = plan.cohort.sites_needed, fallback.cohort.sites_needed
        reason = f"after a spent round {asked - left} of {asked} sites rest, and with {left} left: {error}"
        hint = 'ask more sites (cohort.minimum or count), or set secure.fallback to "none"'
        raise ConfigError(f"secure.fallback {plan.secure.fallback!r}: {reason}", hint=hint) from None


def min_rule_inputs(plan: Plan) -> int:
    """How many updates, or means of groups, the rule may be given at the least."""
    fewest, asked = plan.fewest_updates, plan.cohort.sites_needed
    if plan.protection != "groups":
        return fewest
    return count_surviving_groups(
        asked,
        plan.secure.group_size,
        resolve_colluders(plan, asked),
        away=asked - fewest,
        min_sites=plan.secure.min_sites,
    )


def _always(plan: Plan) -> tuple[tuple[bool, str], ...]:
    wanted, fewest = plan.aggregator, plan.cohort.fewest_updates
    return (
        (
            plan.secure.fallback in ("groups", "shares") and plan.protection != "sketch",
            "a spent round is made up for with the same protection: leave secure.fallback out",
        ),
        (
            plan.secure.fallback == "groups" and plan.secure.regroup == "run",
            'sites that rest change the groups: set secure.regroup to "round", which every site must allow',
        ),
        (
            plan.secure.packing is not None and plan.protection != "shares",
            "whole updates alone are packed: leave secure.packing out",
        ),
        (wanted.reference is not None, f"aggregator {wanted.name!r} would show the server {wanted.reference}'s update"),
        (
            wanted.clip_norm is not None,
            "the server sees no update to clip: set secure.clip_norm, which every site keeps to",
        ),
        (plan.cohort.late != "drop", "a late update is in no sum: set cohort.late to drop"),
        (
            fewest < plan.secure.min_sites,
            f"a round may close with {fewest} updates, and secure.min_sites is {plan.secure.min_sites}: "
            "raise cohort.quorum (or minimum)",
        ),
        (
            plan.secure.noise != "none" and plan.protection not in ("masks", "groups"),
            "noise would drown the distances that the rule decides by: leave secure.noise out",
        ),
        (
            wanted.weighting == "examples" and (plan.protection != "masks" or plan.secure.noise != "none"),
            "all updates weigh the same: leave aggregator.weighting out",
        ),
    )


def _by_mode(plan: Plan) -> tuple[tuple[bool, str], ...]:
    wanted, n = plan.aggregator, plan.cohort.fewest_updates
    match plan.protection:
        case "masks":
            sees = f"aggregator {wanted.name!r} looks at single updates, and masks show the server their sum alone"
            asked = plan.cohort.sites_needed
            colluding = resolve_colluders(plan, asked)
            return (
                (wanted.name != "mean", f"{sees}: take sketch or groups"),
                (bool(wanted.pre), "aggregator.pre mixes single updates, which the server does not see"),
                (wanted.reject_norm is not None, "the server sees no update's norm: leave aggregator.reject_norm out"),
                (
                    asked < colluding + plan.secure.min_honest,
                    f"{asked} sites are asked, of whom {colluding} may collude, and sites expect "
                    f"{plan.secure.min_honest} others: lower secure.colluders, or ask more sites",
                ),
            )
        case "groups":
            asked = plan.cohort.sites_needed
            fault = check_grouping(
                asked,
                plan.secure.group_size,
                byzantine=wanted.f or 0,
                colluders=resolve_colluders(plan, asked),
                rule=wanted.name,
                away=asked - n,
                min_sites=plan.secure.min_sites,
            )
            return ((fault is not None, f"{fault}"),)
        case _:
            shares = plan.protection == "shares"
            n = plan.cohort.sites_needed if shares else n
            reserves = resolve_tolerances(plan, n)
            allowed, grouped = SHARES_RULES if shares else SKETCH_RULES, wanted.name in GROUPED_RULES
            fault = check_tolerances(
                n,
                byzantine=wanted.f or 0,
                privacy_threshold=reserves.privacy_threshold,
                dropouts=reserves.dropouts,
                wrong_holders=reserves.wrong_holders,
                packing=resolve_packing(plan, n) if shares else 1,
            )
            return (
                (
                    wanted.name == "krum",
                    "aggregator 'krum' selects one update, and the sum of one is that update: take multi-krum",
                ),
                (
                    grouped and not shares,
                    f"aggregator {wanted.name!r} needs several sums of those selected, and their masks leave one: take "
                    "bulyan-selection, which is its first stage, or protection shares or groups",
                ),
                (
                    wanted.name not in allowed,
                    f"aggregator {wanted.name!r} does more than {'weigh' if shares else 'select whom to average'}: "
                    f"take {', '.join(allowed)}",
                ),
                (bool(wanted.pre), "aggregator.pre mixes updates, and a sum of selected ones has none mixed"),
                (
                    (selected := _fewest_selected(plan, n)) < (least := _fewest_in_sum(plan, n)),
                    f"aggregator {wanted.name!r} selects {selected} of {n} updates, and sites expect {least} in a sum: "
                    "raise cohort.quorum (or minimum), or lower f",
                ),
                (fault is not None, f"{fault}"),
                ((small := check_selected_grouping(plan) if grouped and shares else None) is not None, f"{small}"),
            )


def _fewest_selected(plan: Plan, n: int) -> int:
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


def _fewest_in_sum(plan: Plan, n: int) -> int:
    """What a site's usual policy asks for."""
    return max(plan.secure.min_sites, resolve_colluders(plan, n) + MIN_HONEST, -(-n // 2))
