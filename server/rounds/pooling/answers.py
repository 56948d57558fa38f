"""The result of an evaluation, from the sites' answers. The server and the in-process simulator both call this.

Shape suffix: K counters.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from ....metrics.layout import CountLayout
from ....metrics.reported import limit_metrics
from ....plan import Plan
from ....privacy.evaluation import decode_counts, split_sum
from ...monitoring.notice_sources.metrics import Report
from ..divergence import Readings, read_reports, read_sum
from .counts import choose_layout
from .outcome import EvaluationOutcome, combine_reports, combine_sum
from .private import (
    Answers,
    add_private_group,
    apply_choices,
    combine_private,
    estimate_sum_errors,
    label_private,
    read_choices,
)


def list_reports(answers: Answers) -> list[Report]:
    """Return each site with its number of examples and its metrics."""
    return [(one.site, one.num_examples, one.metrics) for one in answers]


def combine_unmasked(
    plan: Plan,
    round: int,
    answers: Answers,
    awaits_exact: Callable[[Collection[str]], bool] = lambda _private: False,
    list_vanished: Callable[[Sequence[Report]], Collection[str]] = lambda _reports: (),
) -> EvaluationOutcome:
    """Combine the sites' unmasked metrics and counts.

    Exact metrics are not mixed with the private ones that sites have chosen, which are then pooled as a second group.

    Args:
        awaits_exact: Given the sites with private metrics, tells whether those with exact ones are only absent.
        list_vanished: Returns the metrics that the reports lack, although earlier evaluations had them.
    """
    choices, counts = read_choices(plan, answers), {one.site: one.counts for one in answers}
    reports = list_reports([one for one in answers if one.site not in choices])
    private = list_reports([one for one in answers if one.site in choices])
    if choices and not any(count for _, count, _ in reports) and not awaits_exact(choices):
        reports = private
        outcome = combine_private(plan, round, choices, reports, counts, list_vanished(reports))
    else:
        outcome = combine_reports(plan, round, reports, counts, list_vanished(reports))
        if choices:
            outcome = add_private_group(plan, round, outcome, choices, private, counts)
    pooled = outcome.pooled["metrics"] if outcome.pooled else ()
    return replace(outcome, metrics=limit_combined(plan, outcome.metrics, reports, pooled))


def choose_sum_layout(plan: Plan, answers: Answers) -> tuple[CountLayout | None, set[str]]:
    """Return the layout of the counts in a masked sum, and the sites that lack it. With any, the sum has no counts."""
    evaluation = apply_choices(plan, read_choices(plan, answers)).evaluation
    return choose_layout(evaluation, {one.site: one.counts for one in answers})


def decode_sum(
    plan: Plan, round: int, sum_K: npt.NDArray[np.int64], summed: Answers, *, has_counts: bool
) -> EvaluationOutcome:
    """Decode the masked sum of these sites' results."""
    names, choices = plan.evaluation.pooled_metrics, read_choices(plan, summed)
    layout, lacking = choose_sum_layout(plan, summed)
    layout, applied = layout if has_counts else None, apply_choices(plan, choices)
    outcome = combine_sum(applied, round, sum_K, {one.site for one in summed}, layout, lacking, names)
    if not choices:
        return outcome
    counts = decode_counts(split_sum(sum_K, names, layout)[0], names)
    return label_private(applied, round, outcome, choices, estimate_sum_errors(choices, counts))


def read_noisy(
    plan: Plan, metrics: Mapping[str, float], pooled: Mapping[str, Any] | None, answers: Answers
) -> Readings:
    """Return the noisy means of an evaluation, from which a run detects divergence."""
    if plan.evaluation.is_pooled:
        return read_sum(metrics, pooled)
    return read_reports(plan, list_reports(answers), read_choices(plan, answers))


def limit_combined(
    plan: Plan, metrics: Mapping[str, float], reports: Iterable[Report], keep: Iterable[str] = ()
) -> dict[str, float]:
    """Bound the number of a round's metrics, keeping those that most sites report."""
    num_sites = Counter(name for _, _, values in reports for name in values)
    return limit_metrics(metrics, [plan.evaluation.metric, *keep], num_sites)
