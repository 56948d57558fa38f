"""Warnings about plans in which one site can do more harm than the aggregation rule suggests."""

from __future__ import annotations

from collections.abc import Iterator

from ...core.notice import Notice
from ...plan import AGREEMENT, Plan
from ...privacy.committee.limits import DISTANCE_RULES, count_selected
from ..outline import NOMINAL_LAYOUT, outline_cohort

_COMPARE_DISTANCES = {*DISTANCE_RULES, "centered-clipping"} - {AGREEMENT}
_DISCARDING_RULES = ("krum", "multi-krum", "bulyan", "bulyan-selection")


def check_rule_under_dp_sgd(plan: Plan) -> Iterator[Notice]:
    """Warn if a rule relies on distances between updates that DP-SGD noise dominates."""
    rule, mixes = plan.aggregator.name, "nnm" in plan.aggregator.pre
    if plan.example_privacy is None or not (mixes or rule in _COMPARE_DISTANCES):
        return
    subject = rule if rule in _COMPARE_DISTANCES else "Nearest-neighbour mixing (nnm)"
    yield Notice(
        "distance_rule_under_dp",
        f"{subject} compares updates by distance, and DP-SGD noise dominates those distances. A Byzantine site can "
        f"send poison instead of noise and still look typical. Use 'robust'{' without nnm' * mixes} with DP-SGD.",
    )


def check_discarded_updates(plan: Plan, num_sites: int) -> Iterator[Notice]:
    """State the cost of a fitted plan's rule without an attacker, among ``num_sites`` sites (0 if unknown)."""
    rule = plan.aggregator
    if rule.name not in _DISCARDING_RULES:
        return
    if rule.pre:  # the rule then selects among means of several updates
        return
    n = outline_cohort(plan, num_sites, NOMINAL_LAYOUT).num_invited
    kept = count_selected(rule, n, rule.f or 0) or 0
    if kept >= n:
        return
    yield Notice(
        "rule_discards_updates",
        f"Even without an attacker, {rule.name} discards {n - kept} of the {n} updates in every round, which costs "
        'accuracy. To learn from all sites, set aggregator.name = "robust" and protection = "auto".',
    )


def check_single_site_abort(plan: Plan) -> Iterator[Notice]:
    """Warn if one malicious site can end the run."""
    if plan.protection == "masks":  # it takes the mean, so the plan already trusts every site
        text = "Under protection 'masks', one malicious site can end the run by sending wrong secret shares."
        yield Notice("one_site_can_end_run", text, "info")
