"""Validation of a plan and its model against the secure aggregation mode, before a run starts."""

from __future__ import annotations

from collections.abc import Iterator

from ....core import extensions
from ....core.conflict import Conflict, raise_conflicts
from ....errors import ConfigError
from ....models.layout import Layout
from ....plan import Plan
from ..parameters.colluders import resolve_colluders
from ..parameters.fixed_point import supports_fixed_point
from ..parameters.staleness import to_round_plan
from .fallback import make_fallback_plan


def list_secagg_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Yield the limits of its secure aggregation mode that a plan misses, or else those that its fallback misses."""
    plan, found = to_round_plan(plan), False
    for rule, (wrong, reason) in (_common_conflicts(plan) | _mode_conflicts(plan)).items():
        if wrong:
            found = True
            yield Conflict(f"{plan.protection}/{rule}", f"protection {plan.protection!r}: {reason}")
    if not found and (fallback := make_fallback_plan(plan)) is not None:
        for conflict in list_secagg_conflicts(fallback):
            yield _explain_fallback(plan, fallback, conflict.text)
            return


def validate_secagg_model(plan: Plan, layout: Layout) -> None:
    """Check that the plan's secure aggregation mode can aggregate the whole model.

    Raises:
        ConfigError: the model has buffers that the mode cannot average or too many values, or the scale is too large.
    """
    if (fallback := make_fallback_plan(plan)) is not None:
        try:
            validate_secagg_model(fallback, layout)
        except ConfigError as error:
            raise_conflicts([_explain_fallback(plan, fallback, str(error))])
    others = 0 if plan.shares_noise else layout.num_sent_buffers + layout.num_counters  # DP-SGD changes none
    if plan.protection != "none" and others and plan.aggregator.buffers != "local" and not supports_fixed_point(plan):
        raise ConfigError(
            f"protection {plan.protection!r}: the model has {others} values in buffers and counters, which only "
            "'masks' and 'groups' without noise can aggregate",
            hint='set aggregator.buffers to "local", so that each site keeps its own',
        )
    if plan.protection in ("sketch", "shares"):
        extensions.frozen_modes.validate_frozen_model(plan, layout)


def _explain_fallback(plan: Plan, fallback: Plan, cause: str) -> Conflict:
    invited, left = plan.cohort.sites_needed, fallback.cohort.sites_needed
    reason = f"an abort after unmasking excludes {invited - left} of {invited} sites, leaving {left}: {cause}"
    hint = 'raise cohort.minimum or cohort.count, or set secure.fallback to "none"'
    return Conflict("sketch/fallback-limits", f"secure.fallback {plan.secure.fallback!r}: {reason}", hint)


def min_rule_inputs(plan: Plan) -> int:
    """Return the minimum number of updates, or group means, that the aggregation rule receives."""
    fewest, invited = plan.fewest_updates, plan.cohort.sites_needed
    if plan.protection != "groups":
        return fewest
    return extensions.frozen_modes.count_surviving_groups(
        invited,
        plan.secure.group_size,
        resolve_colluders(plan, invited),
        away=invited - fewest,
        min_sites=plan.secure.min_sites,
    )


def _common_conflicts(plan: Plan) -> dict[str, tuple[bool, str]]:
    fewest = plan.cohort.fewest_updates
    return {
        "fallback": (
            plan.secure.fallback in ("groups", "shares") and plan.protection != "sketch",
            "only protection 'sketch' can fall back to another mode: remove secure.fallback",
        ),
        "fallback-regroup": (
            plan.secure.fallback == "groups" and plan.secure.regroup == "run",
            'a fallback round changes the groups: set secure.regroup to "round", which every site must allow',
        ),
        "min-sites": (
            fewest < plan.secure.min_sites,
            f"a round may close with {fewest} updates, but secure.min_sites is {plan.secure.min_sites}: raise "
            "cohort.quorum (or minimum)",
        ),
        "noise-weights": (
            plan.aggregator.weighting == "examples" and plan.secure.noise != "none",
            "example weights need protection 'masks' without noise: remove aggregator.weighting",
        ),
    }


def _mode_conflicts(plan: Plan) -> dict[str, tuple[bool, str]]:
    if plan.protection != "masks":
        return extensions.frozen_modes.find_frozen_conflicts(plan)
    invited = plan.cohort.sites_needed
    colluding = resolve_colluders(plan, invited)
    return {
        "colluders": (
            invited < colluding + plan.secure.min_honest,
            f"Needs {colluding + plan.secure.min_honest} sites for {colluding} colluding and "
            f"{plan.secure.min_honest} honest; you have {invited}. Add sites or lower secure.colluders.",
        ),
    }
