"""Combine an evaluation's averages over sites and its pooled metrics into one result. Shape suffixes: K counters."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from ....core.metric_direction import POOLED_PREFIX
from ....core.notice import Notice
from ....metrics.layout import CountLayout
from ....plan import EvaluationPrivacy, Plan
from ....privacy.evaluation import calibrate, clamp_metrics, decode_counts, decode_metrics, split_sum
from ...monitoring.notice_sources.metrics import Report, check_evaluation_complete, check_pooled_complete
from ...monitoring.notice_sources.pooled import check_averages, warn_of_lacking
from ..comparison import Score, score_pooled, score_reports
from ..divergence import estimate_planned_errors
from ..sampling import aggregate_metrics
from .counts import Pooling, pool_reports, pool_sum
from .performance import add_means, add_reported_means


@dataclass(frozen=True, slots=True)
class EvaluationOutcome:
    """The result of an evaluation. ``pooled`` is the JSON value of ``Round.pooled``."""

    metrics: dict[str, float]
    score: Score
    pooled: Mapping[str, Any] | None
    notices: tuple[Notice, ...]


def combine_reports(
    plan: Plan,
    round: int,
    reports: Sequence[Report],
    counts: Mapping[str, str],
    expected: Collection[str] = (),
    choices: Mapping[str, EvaluationPrivacy] | None = None,
) -> EvaluationOutcome:
    """Combine the sites' own metrics and their encoded ``counts``. A notice names absent ``expected`` metrics.

    ``choices`` has the noise of each site, if the sites chose it.
    """
    pooling = pool_reports(plan, reports, counts, round)
    if (privacy := plan.evaluation.privacy) is not None:
        multiplier = calibrate(plan.evaluation, plan.rounds).noise_multiplier
        planned = privacy.model_copy(update={"noise_multiplier": multiplier})
        by_site = choices or {site: planned for site, _, _ in reports}
        pooling = replace(pooling, details=add_reported_means(plan, pooling.details, reports, by_site))
    averages = aggregate_metrics(plan, [(count, values) for _, count, values in reports])
    metrics = clamp_metrics(averages, plan.evaluation) | dict(pooling.metrics)
    score = score_reports(plan, round, metrics, reports)
    if plan.evaluation.metric in pooling.metrics:  # it also covers the sites with one class, which have no value
        score = replace(score, sites=pooling.sites, from_counts=True)
    covered = {name.removeprefix(POOLED_PREFIX) for name in pooling.metrics}
    covered -= set() if score.from_counts else {plan.evaluation.metric}
    rest = [(site, count, {k: v for k, v in values.items() if k not in covered}) for site, count, values in reports]
    incomplete = check_evaluation_complete(plan, rest, [name for name in expected if name not in metrics])
    return _build_outcome(plan, metrics, score, pooling, tuple(incomplete))


def combine_sum(
    plan: Plan,
    round: int,
    sum_K: npt.NDArray[np.int64] | None,
    sites: Collection[str],
    layout: CountLayout | None = None,
    lacking: Collection[str] = (),
    names: Sequence[str] = (),
) -> EvaluationOutcome:
    """Decode the securely aggregated results of ``sites``, or None if the aggregation failed.

    ``layout`` is that of the counts in the sum. If there are none, ``lacking`` names the sites that prevented them.
    ``names`` are the metrics in the sum, by default the plan's.
    """
    if sum_K is None:
        return EvaluationOutcome({}, score_pooled(plan, round, {}, sites, {}), None, ())
    names = names or plan.evaluation.pooled_metrics
    means_K, counts = split_sum(sum_K, names, layout)
    pooling = Pooling(notices=(warn_of_lacking(plan, lacking),) if lacking else ())
    if counts is not None:
        pooling = pool_sum(plan, counts, len(sites), max(decode_counts(means_K, names).values(), default=0), round)
    metrics = clamp_metrics(decode_metrics(means_K, names), plan.evaluation) | dict(pooling.metrics)
    sizes = {name: size for name, size in decode_counts(means_K, names).items() if name not in pooling.metrics}
    sizes |= {name: max(sizes.values(), default=1) for name in names if name in pooling.metrics}
    score = replace(
        score_pooled(plan, round, metrics, sites, sizes), from_counts=plan.evaluation.metric in pooling.metrics
    )
    outcome = _build_outcome(plan, metrics, score, pooling, tuple(check_pooled_complete(plan, sizes)))
    if errors := estimate_planned_errors(plan, sizes, len(sites)):
        pooled = {"metrics": [], **(outcome.pooled or {})}
        pooled["standard_errors"] = errors | pooled.get("standard_errors", {})
        return replace(outcome, pooled=add_means(plan, pooled, metrics, sizes, errors))
    return outcome


def _build_outcome(
    plan: Plan, metrics: dict[str, float], score: Score, pooling: Pooling, notices: tuple[Notice, ...]
) -> EvaluationOutcome:
    averaged = () if pooling.notices and not pooling.metrics else check_averages(plan, metrics, pooling.counted)
    return EvaluationOutcome(metrics, score, pooling.details, (*notices, *pooling.notices, *averaged))
