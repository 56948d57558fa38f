"""Comparison of two models, and of a model with the target, by the metrics that sites report.

Under a robust rule, f is the number of Byzantine sites that these comparisons withstand, whether they send false
reports or none.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from ...aggregators.registry import aggregator_for
from ...plan import Plan
from ..monitoring.notice_sources.metrics import Report
from .sampling import aggregate_metrics, median_metrics, uses_median

SIGNIFICANT_ERRORS = 2.5  # the best score so far is the luckiest of several
SIGNIFICANT_INTERIM_ERRORS = 4.0  # under ``evaluation.favour_last``, where the errors themselves rest on noisy counts


@dataclass(frozen=True, slots=True)
class Score:
    """The plan's metric in one evaluation.

    Attributes:
        round: The round whose model was evaluated.
        value: The metric over ``sites``, or None if no site reported it.
        sites: The sites that reported the metric or, under masks, took part in its secure aggregation.
        reports: Each site's number of examples and value. Empty under masks.
        num_lacking: Under masks, the number of examples at sites that sent other metrics but not this one.
        from_counts: Whether ``value`` is a pooled metric rather than an average. ``reports`` may then lack some sites.
        error: The standard error of ``value``, if the sites have added noise that the plan does not ask for.
        may_be_clipped: Whether ``value`` is so near its upper bound that the true one may be far worse.
    """

    round: int
    value: float | None
    sites: frozenset[str]
    reports: Mapping[str, tuple[int, float]] = field(default_factory=dict)
    num_lacking: int = 0
    from_counts: bool = False
    error: float = 0.0
    may_be_clipped: bool = False


class Comparison(Enum):
    """How a model compares with the best one so far."""

    BETTER = auto()
    NOT_BETTER = auto()
    UNKNOWN = auto()


def score_reports(plan: Plan, round: int, metrics: Mapping[str, float], reports: Iterable[Report]) -> Score:
    """Return the score of an evaluation from its combined ``metrics`` and the sites' own."""
    metric = plan.evaluation.metric
    by_site = {site: (count, values[metric]) for site, count, values in reports if count and metric in values}
    return Score(round, metrics.get(metric), frozenset(by_site), by_site)


def score_pooled(
    plan: Plan, round: int, metrics: Mapping[str, float], sites: Iterable[str], counts: Mapping[str, int]
) -> Score:
    """Return the score of a masked evaluation, given the number of examples that each metric covers."""
    metric = plan.evaluation.metric
    num_lacking = max(counts.values(), default=0) - counts.get(metric, 0)
    if plan.evaluation.privacy is not None:  # noisy counts differ in every round
        num_lacking = min(num_lacking, 1)
    return Score(round, metrics.get(metric), frozenset(sites if metric in metrics else ()), num_lacking=num_lacking)


def find_stated_f(plan: Plan) -> int | None:
    """Return the f that the plan states for its metrics: None if its rule leaves f open, and 0 for a mean."""
    if plan.evaluation.is_pooled or not uses_median(plan):
        return 0
    return plan.gossip.liars if plan.gossip is not None else aggregator_for(plan.aggregator).rule.f


def resolve_f(plan: Plan, num_sites: int) -> int:
    """Return the f of the plan's metrics. If the rule leaves it open, it is 1 from three sites on."""
    f = find_stated_f(plan)
    return int(num_sites >= 3) if f is None else f


def compare_scores(plan: Plan, score: Score, best: Score, f: int) -> Comparison:
    """Compare two models on the sites that evaluated both."""
    evaluation, common = plan.evaluation, sorted(score.sites & best.sites)
    if evaluation.is_pooled:  # a masked sum cannot be restricted to some of its sites
        if (score.sites, score.num_lacking, score.from_counts) != (best.sites, best.num_lacking, best.from_counts):
            return Comparison.UNKNOWN
    elif (score.from_counts or best.from_counts) and (score.sites, score.from_counts) != (best.sites, best.from_counts):
        return compare_scores(plan, _average_sites(score), _average_sites(best), f)  # the counts are not kept
    elif 2 * len(common) <= len(score.sites):  # a minority would keep a model that suits only itself
        return Comparison.UNKNOWN
    if f:
        # By false values alone, f sites can move a median between honest values that lie far apart. They cannot
        # outvote the honest sites if these agree.
        pairs = [(score.reports[site][1], best.reports[site][1]) for site in common]
        num_better = sum(evaluation.improves(new, old) for new, old in pairs)
        num_equal = sum(new == old for new, old in pairs)
        decisive = max(f + 1, len(common) - f)
        # Where nearly every vote is needed, a site whose metric has stopped changing must not block the others.
        unopposed = f < len(common) <= 2 * f and num_better > 0 and num_better + num_equal == len(common)
        if num_better >= decisive or unopposed:
            return Comparison.BETTER
        if len(common) - num_better >= decisive:
            return Comparison.NOT_BETTER
        if len(common) <= 2 * f:
            return Comparison.UNKNOWN
    better = evaluation.improves(_restrict(plan, score, common), _restrict(plan, best, common))
    return Comparison.BETTER if better else Comparison.NOT_BETTER


def is_within_noise(score: Score, best: Score, *, favour_last: bool = False) -> bool:
    """Return whether noise alone can explain the difference between two scores."""
    if score.value is None or best.value is None or not score.error:
        return False
    if favour_last and best.may_be_clipped:  # a noisier evaluation is less likely to find that its range is too narrow
        return True
    num_errors = SIGNIFICANT_INTERIM_ERRORS if favour_last else SIGNIFICANT_ERRORS
    return abs(score.value - best.value) <= num_errors * math.hypot(score.error, best.error)


def bound_median(plan: Plan, score: Score, missing: Collection[str], f: int) -> float | None:
    """Return the median if the missing sites had reported the worst possible value, or None if that is unbounded.

    The median is taken over at least 2f + 1 values, so at least one honest site has reported a value as good.
    """
    num_missing = max(len(missing), 2 * f + 1 - len(score.sites))
    if not num_missing:
        return score.value
    worst = -math.inf if plan.evaluation.larger_is_better else math.inf
    values = [value for _, value in score.reports.values()] + [worst] * num_missing
    median = median_metrics((1, {"": value}) for value in values)[""]
    return median if math.isfinite(median) else None


def _average_sites(score: Score) -> Score:
    """Return a score that has only the sites' own values."""
    return Score(score.round, None, frozenset(score.reports), score.reports)


def _restrict(plan: Plan, score: Score, sites: Collection[str]) -> float:
    """Return the metric over some of a score's sites."""
    if score.value is not None and len(sites) == len(score.sites):
        return score.value
    reports = (score.reports[site] for site in sites)
    return aggregate_metrics(plan, [(count, {"": value}) for count, value in reports])[""]
