"""Validation of a plan and its model against the secure aggregation mode, before a run starts."""

from __future__ import annotations

from collections.abc import Iterator

from ....core.conflict import Conflict
from ....errors import ConfigError
from ....models.layout import Layout
from ....plan import Plan
from ..parameters.colluders import resolve_colluders
from ..parameters.fixed_point import supports_fixed_point
from ..parameters.staleness import to_round_plan


def list_secagg_conflicts(plan: Plan) -> Iterator[Conflict]:
    """Yield the limits of masking that a plan misses."""
    for rule, (wrong, reason) in _find_conflicts(to_round_plan(plan)).items():
        if wrong:
            yield Conflict(f"{plan.protection}/{rule}", f"protection {plan.protection!r}: {reason}")


def validate_secagg_model(plan: Plan, layout: Layout) -> None:
    """Check that the plan's secure aggregation mode can aggregate the whole model.

    Raises:
        ConfigError: the model has buffers that the mode cannot average.
    """
    others = 0 if plan.shares_noise else layout.num_sent_buffers + layout.num_counters  # DP-SGD changes none
    if plan.protection != "none" and others and plan.aggregator.buffers != "local" and not supports_fixed_point(plan):
        raise ConfigError(
            f"protection {plan.protection!r}: the model has {others} values in buffers and counters, which only "
            "'masks' without noise can aggregate",
            hint='set aggregator.buffers to "local", so that each site keeps its own',
        )


def _find_conflicts(plan: Plan) -> dict[str, tuple[bool, str]]:
    fewest, invited = plan.cohort.fewest_updates, plan.cohort.sites_needed
    colluding = resolve_colluders(plan, invited)
    return {
        "min-sites": (
            fewest < plan.secure.min_sites,
            f"a round may close with {fewest} updates, but secure.min_sites is {plan.secure.min_sites}: raise "
            "cohort.quorum (or minimum)",
        ),
        "noise-weights": (
            plan.aggregator.weighting == "examples" and plan.secure.noise != "none",
            "example weights need protection 'masks' without noise: remove aggregator.weighting",
        ),
        "colluders": (
            invited < colluding + plan.secure.min_honest,
            f"Needs {colluding + plan.secure.min_honest} sites for {colluding} colluding and "
            f"{plan.secure.min_honest} honest; you have {invited}. Add sites or lower secure.colluders.",
        ),
    }
