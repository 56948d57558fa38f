"""The intervals of an evaluation, which ``Round.pooled`` holds as "performance". These functions are pure."""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from ....core.counts.intervals import Interval, Z, estimate_mean
from ....metrics.gain import GAIN, Gain
from ....metrics.labels import name_clipped
from ....metrics.performance import Performance
from ....metrics.regression import RegressionSums, assess_r2, estimate_regression_errors
from ....metrics.risks import compare_rates
from ....metrics.skill import Skill, assess_skill
from ....plan import EvaluationPrivacy, Plan
from ....privacy.evaluation import compute_total_noise
from ...monitoring.notice_sources.metrics import Report
from ..sampling import uses_median, weighted_mean

Json = Mapping[str, Any]

MAX_SITES = 10  # the largest ones, whose own counts are examined; a site's influence grows with its counts
MAX_JUDGED_SITES = 50  # each takes a fit of its own curves
AUC_TOLERANCE = 0.01  # of the checks of single sites, which run in every evaluation
_FAILING_GAP = 2.0  # from the pooled figure, in half intervals; among several sites, one 95% interval often misses
_FAILING_SHARE = 0.2  # of the possible gain over a constant; for an AUC, that is 0.6
_CONFIRMING_MARGIN = 0.65  # without any one site, a gain must remain significant at a one-sided level of 10%
_CONTRADICTING_MARGIN = 1.5
_EMPTY, _VISIBLE = 4.0, 9.0  # standard deviations of the noise in a site's number of labels


def assess_counts(
    plan: Plan,
    pooled: Performance,
    sites: Mapping[str, Performance],
    metrics: Mapping[str, float],
    *,
    with_thresholds: bool,
) -> dict[str, Any]:
    """Return the performance that follows from the counts. ``sites`` is empty if their counts were masked.

    Every evaluation gets all checks, because a run can end after any round, and the counts are not kept.
    """
    result = pooled.to_json(metrics, with_thresholds=with_thresholds)
    result |= {"num_examples": pooled.num_examples, "noisy": pooled.layout.noisy}
    if "accuracy" in metrics:
        result["metrics"]["accuracy"] = estimate_mean(metrics["accuracy"], pooled.num_examples, (0, 1)).to_json()
    if pooled.estimate_accuracy():
        result["metrics"]["accuracy"]["constant"] = pooled.estimate_majority()
    if skill := assess_skill(pooled, sites.values()):
        result["skill"] = skill.to_json()
        if uses_median(plan):
            result["skill"]["deciding_site"] = _find_deciding_site(skill, pooled, sites)
        if 0 < len(sites) <= MAX_JUDGED_SITES:
            result |= _judge_sites(skill, {name: assess_skill(one) for name, one in sites.items()})
    if 1 < len(sites) <= MAX_JUDGED_SITES:
        result["sites"] = {name: _list_intervals(one) for name, one in sites.items()}
    if unlabelled := sorted(name for name, one in sites.items() if _lacks_labels(one)):
        result["lacking_sites"] = unlabelled
    if 1 < len(sites) <= MAX_JUDGED_SITES and len(pooled.risk_curves) == 1:
        result["site_rates"] = {name: compare_rates(one.risk_curves[0], len(sites)) for name, one in sites.items()}
    return result


def _list_intervals(site: Performance) -> dict[str, dict[str, float]]:
    found = {name: site.estimate(name) for name in ("auc", "dice") if name in site.layout.metrics}
    return {name: one.to_json() for name, one in (found | {"accuracy": site.estimate_accuracy()}).items() if one}


def _lacks_labels(site: Performance) -> bool:
    """Return whether a site's noisy table is empty, although its examples would stand out from the noise."""
    if not site.layout.noisy or site.layout.is_segmentation:
        return False
    table, deviation = (site.layout.split(one_K)[0]["table"] for one_K in (site.values_K, site.deviation_K))
    noise = float(np.linalg.norm(deviation))
    return bool(table.sum() < _EMPTY * noise and site.num_examples > _VISIBLE * noise)


def assess_sums(plan: Plan, sites: Mapping[str, RegressionSums], count: int) -> dict[str, Any]:
    """Return the performance that follows from the statistics of a regression."""
    metrics = estimate_regression_errors(sites.values(), count)
    result: dict[str, Any] = {"kind": "regression", "num_examples": count, "metrics": metrics}
    result["noisy"] = plan.evaluation.privacy is not None
    if skill := assess_r2(sites.values()):
        metrics[skill.metric] = skill.estimate.to_json()
        result["skill"] = skill.to_json()
        if len(sites) <= MAX_JUDGED_SITES:
            result |= _judge_sites(skill, {name: assess_r2([one]) for name, one in sites.items()})
        if uses_median(plan) and len(sites) > 1:
            for name in sorted(sites, key=lambda name: -np.abs(sites[name].moments_5).sum())[:MAX_SITES]:
                if _ends_otherwise(skill, assess_r2([one for one in sites.values() if one is not sites[name]])):
                    result["skill"].setdefault("deciding_site", name)
    return result


def assess_gains(plan: Plan, sizes: Mapping[str, int], texts: Mapping[str, str]) -> dict[str, Any] | None:
    """Return ``Round.pooled`` for the sites' gains over a constant, if these cover most of the examples."""
    gains = {site: gain for site in sizes if (gain := Gain.from_text(texts.get(site, ""))) and gain.deviation > 0}
    weights = {site: min(size, plan.aggregator.max_examples) for site, size in sizes.items()}
    count = sum(weights[site] for site in gains)
    if not gains or 2 * count < sum(weights.values()):
        return None

    def pool(sites: Collection[str]) -> Skill:
        total = sum(weights[site] for site in sites)
        value = sum(weights[site] * gains[site].value for site in sites) / total
        margin = Z * math.hypot(*(math.sqrt(weights[site]) * gains[site].deviation for site in sites)) / total
        return Skill(
            name_clipped(GAIN) if plan.evaluation.privacy else GAIN,
            Interval(value, value - margin, value + margin),
            0.0,
        )

    skill = pool(gains)
    found = skill.to_json()
    if uses_median(plan) and len(gains) > 1:
        largest = sorted(gains, key=lambda site: -weights[site] * abs(gains[site].value))[:MAX_SITES]
        found["deciding_site"] = next(
            (one for one in largest if _ends_otherwise(skill, pool(gains.keys() - {one}))), ""
        )
    result = {"kind": "", "num_examples": count, "noisy": plan.evaluation.privacy is not None, "metrics": {}}
    return {"metrics": [], "performance": result | {"skill": found, "lacking_sites": sorted(sizes.keys() - gains)}}


def limit_auc(pooled: float, sites: Mapping[str, Performance]) -> float:
    """Keep a pooled AUC within the medians of the sites' confidence limits, which a minority cannot move far."""
    intervals = [one.estimate("auc") or Interval(0.5, 0.0, 1.0) for one in sites.values()]
    low = statistics.median(one.low for one in intervals)
    high = statistics.median(one.high for one in intervals)
    return min(max(pooled, low), high)


def add_reported_means(
    plan: Plan, pooled: Json | None, reports: Sequence[Report], privacy: Mapping[str, EvaluationPrivacy]
) -> Json | None:
    """Add the intervals of the noisy means over all sites' examples. ``privacy`` has each site's noise."""
    means = weighted_mean([(count, values) for _, count, values in reports], plan.aggregator.max_examples)
    sizes: dict[str, int] = {}
    noise: dict[str, float] = {}
    for site, count, values in reports:
        for name, deviation in compute_total_noise(privacy[site]).items():
            if count and name in values:
                sizes[name] = sizes.get(name, 0) + count
                noise[name] = math.hypot(noise.get(name, 0.0), deviation)
    return add_means(plan, pooled, means, sizes, {name: noise[name] / sizes[name] for name in sizes})


def add_means(
    plan: Plan, pooled: Json | None, means: Mapping[str, float], sizes: Mapping[str, int], errors: Mapping[str, float]
) -> Json | None:
    """Add the intervals of noisy means, given the number of examples and the standard error of the noise in each."""
    if plan.evaluation.privacy is None:
        return pooled
    bounds = plan.evaluation.privacy.bounds
    names = sorted(errors.keys() & means.keys() & bounds.keys())
    if not names:
        return pooled
    intervals: dict[str, dict[str, Any]] = {}
    for name in names:
        (low, high), found = bounds[name], estimate_mean(means[name], sizes[name], bounds[name], errors[name]).to_json()
        if name.endswith("accuracy") and low <= 0 and high >= 1:
            intervals[name] = found
        else:  # the noise can hide one value of any size, so no interval covers the unclipped mean
            intervals[name_clipped(name)] = {**found, "bounds": [low, high]}
    result = {"metrics": [], **(pooled or {})}
    known = {"kind": "", "num_examples": max(sizes.values()), "noisy": True, **result.get("performance", {})}
    metrics = intervals | known.get("metrics", {})
    if "accuracy" in intervals:  # the mean has less noise than the table, and may be the task's own
        metrics["accuracy"] = metrics["accuracy"] | intervals["accuracy"]
    return result | {"performance": known | {"metrics": metrics}}


def _judge_sites(skill: Skill, sites: Mapping[str, Skill | None]) -> dict[str, Any]:
    """Return the sites at which the model fails, and those whose intervals do not rule that out."""
    failing = find_failing(skill, sites)
    passing = {name for name, one in sites.items() if one and one.margin > 1}
    return {"failing_sites": failing, "unclear_sites": sorted(sites.keys() - failing.keys() - passing)}


def find_failing(skill: Skill, sites: Mapping[str, Skill | None]) -> dict[str, dict[str, float]]:
    """Return the sites whose intervals rule out both a useful gain and half of the pooled one."""
    if skill.margin <= 1 or skill.metric == "accuracy":  # a site with one class has an unbeatable majority
        return {}
    gain = min(_FAILING_SHARE * (1 - skill.constant), (skill.estimate.value - skill.constant) / 2)
    own = {name: one.estimate for name, one in sites.items() if one and one.metric == skill.metric}
    failing = {}
    for name, one in own.items():
        differs = skill.estimate.value - one.value > _FAILING_GAP * (one.high - one.value)
        if differs and one.high < skill.constant + gain:
            failing[name] = one.to_json()
    return failing


def _find_deciding_site(skill: Skill, pooled: Performance, sites: Mapping[str, Performance]) -> str:
    """Return a site without whose counts the comparison with a constant would end otherwise, or ""."""
    if len(sites) < 2:
        return ""
    for name in sorted(sites, key=lambda name: -np.abs(sites[name].values_K).sum())[:MAX_SITES]:
        own = sites[name]
        deviation_K = pooled.deviation_K * math.sqrt(1 - 1 / len(sites))
        num_examples = pooled.num_examples - own.num_examples
        rest = Performance(
            pooled.layout, pooled.values_K - own.values_K, deviation_K, num_examples, AUC_TOLERANCE, len(sites) - 1
        )
        other = assess_skill(rest, [one for one in sites.values() if one is not own])
        if _ends_otherwise(skill, other):
            return name
    return ""


def _ends_otherwise(skill: Skill, other: Skill | None) -> bool:
    margin = other.margin if other else 0.0
    if skill.margin > 1:
        return margin < _CONFIRMING_MARGIN
    return margin > _CONTRADICTING_MARGIN
