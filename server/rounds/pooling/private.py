"""Pool the private metrics that sites choose when their budgets forbid exact ones, as if the plan had asked for them.

The sites' noise and bounds may differ.
"""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from ....core.metric_direction import POOLED_PREFIX
from ....metrics.layout import COUNTED_NAMES
from ....plan import EvaluationPrivacy, Plan
from ....planning.notices.evaluation import check_bounds
from ....privacy.evaluation import clamp_metrics, compute_total_noise
from ...monitoring.notice_sources.metrics import Report
from ...monitoring.notice_sources.private_metrics import (
    adapt_to_default,
    check_deciding_metric,
    describe_default,
    describe_mixed,
)
from ...storage.records import Participation
from ..sampling import uses_median
from .outcome import EvaluationOutcome, combine_reports

Choices = Mapping[str, EvaluationPrivacy]  # by site

MAX_SITES_LISTED = 20  # the values of further sites are only in their participations


@dataclass(frozen=True, slots=True)
class Answer:
    """A simulated site's evaluation, with the fields of a ``Participation``."""

    site: str
    num_examples: int
    metrics: Mapping[str, float]
    counts: str
    privacy_json: str


Answers = Sequence[Answer | Participation]


def read_choices(plan: Plan, answers: Iterable[Answer | Participation]) -> dict[str, EvaluationPrivacy]:
    """Return the private evaluation of each site that has chosen one. A plan with its own leaves no choice."""
    if plan.evaluation.privacy is not None:
        return {}
    return {one.site: EvaluationPrivacy.model_validate_json(one.privacy_json) for one in answers if one.privacy_json}


def apply_choices(plan: Plan, choices: Choices) -> Plan:
    """Return the plan with the widest of the sites' bounds, and with their root mean square noise."""
    if not choices:
        return plan
    bounds: dict[str, tuple[float, float]] = {}
    for privacy in choices.values():
        for name, (low, high) in privacy.bounds.items():
            lowest, highest = bounds.get(name, (low, high))
            bounds[name] = min(low, lowest), max(high, highest)
    multiplier = math.hypot(*(one.noise_multiplier or 0.0 for one in choices.values())) / math.sqrt(len(choices))
    merged = EvaluationPrivacy.model_construct(bounds=bounds, noise_multiplier=multiplier)
    return plan.model_copy(update={"evaluation": plan.evaluation.model_copy(update={"privacy": merged})})


def combine_private(
    plan: Plan,
    round: int,
    choices: Choices,
    reports: Sequence[Report],
    counts: Mapping[str, str],
    expected: Collection[str] = (),
) -> EvaluationOutcome:
    """Combine the unmasked reports of the sites in ``choices``, as ``combine_reports`` does."""
    plan, reports = apply_choices(plan, choices), _drop_rare_metrics(plan, reports)
    outcome = combine_reports(plan, round, reports, counts, expected, choices)
    outcome = label_private(plan, round, outcome, choices, _estimate_report_errors(plan, choices, reports))
    if plan.evaluation.favour_last:
        return _describe_loss(plan, outcome, choices, reports)
    return outcome


def _describe_loss(
    plan: Plan, outcome: EvaluationOutcome, choices: Choices, reports: Sequence[Report]
) -> EvaluationOutcome:
    """Add the mean loss with its noise, and whether half of the sites lie in the upper half of their own ranges.

    Noise can keep a small site from widening its range, so that it reports its bound instead of a large loss.
    """
    losses = {site: (count, values["loss"]) for site, count, values in reports if count and "loss" in values}
    used = {site: choices[site] for site in losses if "loss" in choices[site].bounds}
    if not used or outcome.pooled is None:
        return outcome
    num_clipped = sum(losses[site][1] > sum(privacy.bounds["loss"]) / 2 for site, privacy in used.items())
    is_clipped = 2 * num_clipped >= len(used)
    errors = estimate_sum_errors(used, {"loss": sum(losses[site][0] for site in used)})
    performance = outcome.pooled["performance"]
    mean = {"value": performance["metrics"]["clipped_loss"]["value"], "error": errors.get("loss", 0.0)}
    pooled = {**outcome.pooled, "performance": performance | {"mean_loss": mean, "is_loss_clipped": is_clipped}}
    score = outcome.score
    if is_clipped and plan.evaluation.metric == "loss":
        score = replace(score, may_be_clipped=True)
    return replace(outcome, score=score, pooled=pooled)


def add_private_group(
    plan: Plan,
    round: int,
    outcome: EvaluationOutcome,
    choices: Choices,
    reports: Sequence[Report],
    counts: Mapping[str, str],
) -> EvaluationOutcome:
    """Add the private ``reports``, together and by site, beside an exact outcome that does not cover their sites."""
    metrics = {site: values for site, _, values in reports}
    by_site = {
        site: clamp_metrics(metrics[site], apply_choices(plan, {site: privacy}).evaluation)
        for site, privacy in sorted(choices.items())[:MAX_SITES_LISTED]
    }
    pooled = {"metrics": [], **(outcome.pooled or {}), "private_by_site": by_site}
    group = combine_private(plan, round, choices, reports, counts)
    if intervals := (group.pooled or {}).get("performance", {}).get("metrics"):
        pooled["private_group"] = {"sites": sorted(site for site, count, _ in reports if count), "metrics": intervals}
    return replace(outcome, pooled=pooled, notices=(*outcome.notices, describe_mixed(plan, choices)))


def _drop_rare_metrics(plan: Plan, reports: Sequence[Report]) -> list[Report]:
    """Drop the means that sites have added, unless most report them. Noise can hide that a task lacks one."""
    evaluated = [values for _, count, values in reports if count]
    num_sites = Counter(name for values in evaluated for name in values)
    kept = {"loss", plan.evaluation.metric, *COUNTED_NAMES}
    kept.update(name for name, number in num_sites.items() if 2 * number > len(evaluated))
    return [(site, count, {k: v for k, v in values.items() if k in kept}) for site, count, values in reports]


def _estimate_report_errors(plan: Plan, choices: Choices, reports: Sequence[Report]) -> dict[str, float]:
    """Return the standard error that the noise gives each mean, or median, of the sites' means."""
    by_name: dict[str, list[tuple[int, float]]] = {}
    for site, count, values in reports:
        for name, deviation in compute_total_noise(choices[site]).items():
            if count and name in values:
                by_name.setdefault(name, []).append((count, deviation))
    errors = {}
    for name, pairs in by_name.items():
        errors[name] = math.hypot(*(deviation for _, deviation in pairs)) / sum(count for count, _ in pairs)
        if uses_median(plan):  # the large-sample error of a median of normal values with different variances
            errors[name] = math.sqrt(math.pi / 2 * len(pairs)) / sum(count / noise for count, noise in pairs)
            ranges = {one.bounds[name] for one in choices.values() if name in one.bounds}
            if plan.evaluation.favour_last and len(ranges) > 1:  # a site at a narrow bound adds no precision
                errors[name] = max(errors[name], statistics.median(noise / count for count, noise in pairs))
    return errors


def estimate_sum_errors(choices: Choices, counts: Mapping[str, int]) -> dict[str, float]:
    """Return the standard error of each securely aggregated mean, given the number of examples that it covers."""
    noise = [compute_total_noise(privacy) for privacy in choices.values()]
    totals = {name: math.hypot(*(one.get(name, 0.0) for one in noise)) for name in counts}
    return {name: total / counts[name] for name, total in totals.items() if total and counts[name] > 0}


def label_private(
    plan: Plan, round: int, outcome: EvaluationOutcome, choices: Choices, errors: Mapping[str, float]
) -> EvaluationOutcome:
    """Mark an outcome as private, and add the ``errors`` of its means. ``plan`` is the result of ``apply_choices``."""
    pooled = {"metrics": [], **(outcome.pooled or {}), "private_sites": sorted(choices)}
    known = {name: error for name, error in errors.items() if name in outcome.metrics}
    pooled["standard_errors"] = known | pooled.get("standard_errors", {})
    notices = [*adapt_to_default(outcome.notices, is_last=round >= plan.last_round), describe_default(choices)]
    if round >= plan.last_round or not plan.evaluation.favour_last:  # otherwise it is noisy by design
        notices += check_deciding_metric(plan, outcome.metrics, pooled["standard_errors"])
        notices += check_bounds(plan, outcome.metrics)
    metric, found = plan.evaluation.metric, pooled["standard_errors"]
    score = replace(outcome.score, error=found.get(metric, 0.0))
    if plan.evaluation.favour_last:
        error = score.error or found.get(POOLED_PREFIX + metric, 0.0)
        score = replace(score, error=error, may_be_clipped=any(check_bounds(plan, {metric: score.value or 0.0})))
    return replace(outcome, score=score, pooled=pooled, notices=tuple(notices))
