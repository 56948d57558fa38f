"""Add up the sites' counts, and compute the pooled metrics. Shape suffixes: K counters."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from ....core.metric_direction import POOLED_PREFIX
from ....core.notice import Notice
from ....errors import ProtocolError
from ....metrics.layout import R2, CountLayout, Counts
from ....metrics.performance import Performance
from ....metrics.ranks import Floats
from ....metrics.regression import RegressionSums
from ....metrics.summary import estimate_errors, summarise
from ....plan import Evaluation, Plan
from ....privacy.evaluation import compute_count_noise, select_layout
from ...monitoring.notice_sources import pooled as notices
from ...monitoring.notice_sources.metrics import Report
from ..sampling import uses_median
from .performance import AUC_TOLERANCE, assess_counts, assess_gains, assess_sums, limit_auc

_MAX_KEPT_COUNTERS = 5_000_000  # of all sites; beyond that, only their sum is held in memory


@dataclass(frozen=True, slots=True)
class Pooling:
    """The pooled metrics of one evaluation, if it has any.

    Attributes:
        metrics: The metrics that are defined. Under a robust rule their names have a prefix, and the medians decide.
        details: The JSON value of ``Round.pooled``.
        sites: The sites whose counts were added, unless they were masked.
        notices: What the operator should know.
        counted: The metrics that have counts, including those that the counts leave undefined.
    """

    metrics: Mapping[str, float] = field(default_factory=dict)
    details: Mapping[str, Any] | None = None
    sites: frozenset[str] = frozenset()
    notices: tuple[Notice, ...] = ()
    counted: frozenset[str] = frozenset()


def pool_reports(plan: Plan, reports: Sequence[Report], texts: Mapping[str, str], round: int = 0) -> Pooling:
    """Pool the unmasked counts in ``texts``, which the sites with examples must send in one layout."""
    sizes = {site: num_examples for site, num_examples, _ in reports if num_examples}
    layout, lacking = choose_layout(plan.evaluation, {site: texts.get(site, "") for site in sizes})
    gains = assess_gains(plan, sizes, texts)
    if gains is not None:
        return Pooling(details=gains, notices=(notices.warn_of_lacking(plan, lacking),) if lacking else ())
    if layout is None or layout.kind == "regression":
        return _pool_regression(plan, sizes, texts)
    total_K, squares = np.zeros(layout.size), 0.0
    deviation_K, sites = _find_site_noise(plan, layout), {}
    for site in sorted(sizes.keys() - lacking):
        try:
            values_K = Counts.from_text(texts[site]).to_floats()
        except ProtocolError:
            lacking.add(site)
            continue
        size = max(sizes[site], *(0 if layout.noisy else one["totals"][0] for one in layout.split(values_K)))
        weight = min(1.0, plan.aggregator.max_examples / size)
        total_K += weight * values_K
        squares += weight**2
        if len(sizes) * layout.size <= _MAX_KEPT_COUNTERS:
            own = weight * values_K, weight * deviation_K, weight * sizes[site]
            sites[site] = Performance(layout, *own, AUC_TOLERANCE)
    if lacking and 2 * len(lacking) >= len(sizes):
        return Pooling(notices=(notices.warn_of_lacking(plan, lacking),))
    num_examples = sum(min(sizes[site], plan.aggregator.max_examples) for site in sizes.keys() - lacking)
    total = Performance(
        layout, total_K, math.sqrt(squares) * deviation_K, num_examples, num_sites=len(sizes) - len(lacking)
    )
    pooling = _compute_metrics(plan, round, total, sites, POOLED_PREFIX if uses_median(plan) else "")
    if lacking and pooling.details:
        return _report_part(plan, pooling.details["performance"], lacking)
    if layout.noisy and sites:
        pooling = _replace_median_auc(plan, pooling, sites)
    return replace(pooling, sites=frozenset(sizes))


def pool_sum(plan: Plan, counts: Counts, num_sites: int, num_examples: int = 0, round: int = 0) -> Pooling:
    """Compute the metrics of securely aggregated counts."""
    if counts.layout.kind == "regression":
        return _report_regression(
            plan, assess_sums(plan, {"": RegressionSums.from_counts(counts)}, max(1, num_examples)), ""
        )
    try:
        counts.validate()
    except ProtocolError as error:
        return Pooling(notices=(notices.warn_of_invalid_sum(error),))
    deviation_K = math.sqrt(num_sites) * _find_site_noise(plan, counts.layout)
    total = Performance(counts.layout, counts.to_floats(), deviation_K, num_examples, num_sites=num_sites)
    return _compute_metrics(plan, round, total, {}, "")


def choose_layout(evaluation: Evaluation, texts: Mapping[str, str]) -> tuple[CountLayout | None, set[str]]:
    """Return the most common layout that suits the plan, and the sites that have another one or none."""
    layouts = {}
    for site, text in sorted(texts.items()):
        with suppress(ProtocolError):
            layout = CountLayout.from_text(text)
            if layout.kind == "regression" or layout == select_layout(layout, evaluation):
                layouts[site] = layout
    chosen = next((layout for layout, _ in Counter(layouts.values()).most_common(1)), None)
    lacking = {site for site in texts if chosen is not None and layouts.get(site) != chosen}
    if lacking and chosen and chosen.kind == "regression":  # the means need no counts
        return None, set()
    return chosen, lacking


def _pool_regression(plan: Plan, sizes: Mapping[str, int], texts: Mapping[str, str]) -> Pooling:
    sites = {}
    for site in sizes:
        with suppress(ProtocolError):
            sites[site] = RegressionSums.from_text(texts.get(site, ""))
    lacking = sizes.keys() - sites.keys()
    if not sites or (lacking and plan.evaluation.privacy is None):
        return Pooling()
    if lacking and 2 * len(lacking) >= len(sizes):
        return Pooling(notices=(notices.warn_of_lacking(plan, lacking),))
    performance = assess_sums(plan, sites, sum(sizes[site] for site in sites))
    if lacking:
        return _report_part(plan, performance, lacking)
    return _report_regression(plan, performance, POOLED_PREFIX if uses_median(plan) else "")


def _report_regression(plan: Plan, performance: Mapping[str, Any], prefix: str) -> Pooling:
    """Return the performance of a regression, with R² as a metric if the plan names it."""
    privacy = plan.evaluation.privacy
    named = privacy.bounds if privacy else plan.evaluation.pooled_metrics
    metrics = {}
    if R2 in named and "skill" in performance:
        metrics[prefix + R2] = performance["skill"]["value"]
    return Pooling(metrics, {"metrics": list(metrics), "performance": performance}, counted=frozenset([R2]))


def _report_part(plan: Plan, performance: Mapping[str, Any], lacking: set[str]) -> Pooling:
    """Return the performance at the sites that have sent counts. The round's metrics remain averages over sites."""
    omitted = sorted(lacking.union(performance.get("lacking_sites", ())))
    details = {"metrics": [], "performance": {**performance, "lacking_sites": omitted}}
    return Pooling(details=details, notices=(notices.warn_of_lacking(plan, lacking),))


def _find_site_noise(plan: Plan, layout: CountLayout) -> Floats:
    if layout.noisy:
        return compute_count_noise(plan.evaluation, plan.rounds, layout)
    return np.zeros(layout.size)


def _compute_metrics(
    plan: Plan, round: int, total: Performance, sites: Mapping[str, Performance], prefix: str
) -> Pooling:
    layout = total.layout
    summary = summarise(layout, total.values_K, total.deviation_K)
    defined = {name: value for name, value in summary.metrics.items() if math.isfinite(value)}
    errors = estimate_errors(layout, total.values_K, total.deviation_K) if layout.noisy else {}
    details: dict[str, Any] = {"metrics": [prefix + name for name in defined], **summary.tables}
    # The ROC curves of many classes are too large to keep for every round of a long run. No verdict reads them.
    may_end = round >= plan.last_round or plan.evaluation.target is not None or plan.has_auto_schedule
    with_thresholds = may_end or layout.num_curves == 1
    details["performance"] = assess_counts(plan, total, sites, defined, with_thresholds=with_thresholds)
    if errors:
        details["standard_errors"] = {prefix + name: errors[name] for name in defined}
    found = notices.check_counts(plan, layout, summary, errors)
    metrics = {prefix + name: value for name, value in defined.items()}
    return Pooling(metrics, details, notices=tuple(found), counted=frozenset(summary.metrics))


def _replace_median_auc(plan: Plan, pooling: Pooling, sites: Mapping[str, Performance]) -> Pooling:
    """Report the pooled AUC where it does not steer the run. A median of the sites' noisy AUCs is mostly noise."""
    auc = pooling.metrics.get(POOLED_PREFIX + "auc")
    if auc is None or plan.evaluation.metric == "auc":
        return pooling
    details = dict(pooling.details or {})
    details["metrics"] = [*details["metrics"], "auc"]
    return replace(pooling, metrics={**pooling.metrics, "auc": limit_auc(auc, sites)}, details=details)
