"""Notices about the private metrics that sites choose themselves, and about private metrics that they omit."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace

from ....core.metric_direction import POOLED_PREFIX
from ....core.notice import Notice
from ....plan import Plan
from ....privacy.evaluation import MISSING, MOSTLY_CLIPPED, NOT_A_MEAN, OMISSION_REASONS, TOO_FEW
from .metrics import abridge
from .pooled import MAX_ERROR

ALL_PRIVATE, SOME_PRIVATE = "evaluation_private_default", "evaluation_private_by_site"

_MAX_RELATIVE_ERROR = 0.1  # for a metric whose value exceeds 0.5
_USELESS_FACTOR = 3  # with this multiple of the tolerated error, a metric cannot tell a good model from a bad one

_FIXES = {
    NOT_A_MEAN: "If it is one, list it in the task's mean_metrics. For an AUC or F1, use metrics=PooledMetrics(...).",
    MOSTLY_CLIPPED: "Give it wider bounds under [evaluation.privacy].",
    MISSING: "Private evaluation sees each example alone; metrics of a whole dataset need PooledMetrics.",
    TOO_FEW: "Raise ε, or hold out more examples.",
}


def are_all_private(codes: Collection[str]) -> bool:
    """Return whether the codes of a run's notices show that every site has chosen private metrics."""
    return ALL_PRIVATE in codes and SOME_PRIVATE not in codes


def describe_default(sites: Collection[str]) -> Notice:
    """State that the run's metrics are private although the plan does not ask for that."""
    text = (
        f"The evaluation metrics include noise for differential privacy, as required at {abridge(sorted(sites))}. "
        "To choose the metrics, their bounds and ε, add [evaluation.privacy]."
    )
    return Notice(ALL_PRIVATE, text, "info")


def describe_mixed(plan: Plan, sites: Collection[str]) -> Notice:
    """State that the run's metrics are exact, and leave out the sites that send private ones."""
    shown = "They are not part of the masked sum." if plan.evaluation.is_pooled else "They are pooled separately."
    text = (
        f"The run's metrics cover only the sites that send exact ones. The privacy budget requires noisy metrics at "
        f"{abridge(sorted(sites))}. {shown} To cover all sites, add [evaluation.privacy]."
    )
    return Notice(SOME_PRIVATE, text, "info")


def adapt_to_default(notices: Iterable[Notice], *, is_last: bool) -> Iterator[Notice]:
    """Adapt the notices about noisy counts to an evaluation whose metrics the sites have chosen.

    ``check_deciding_metric`` warns of the noise in the metric that the plan names. Close scores are normal until a
    model has been trained, so they matter only in the last round.
    """
    for notice in notices:
        if notice.code == "metrics_imprecise":
            yield replace(notice, level="info")
        elif is_last or notice.code != "auc_unresolved":
            yield notice


def check_deciding_metric(plan: Plan, metrics: Mapping[str, float], errors: Mapping[str, float]) -> Iterator[Notice]:
    """Warn if the noise may mislead the choice of the best model or the target."""
    evaluation = plan.evaluation
    metric = evaluation.metric
    if metric not in metrics:
        return
    error = errors.get(metric) or errors.get(POOLED_PREFIX + metric, 0.0)  # a median is at least as noisy
    tolerated = max(MAX_ERROR, _MAX_RELATIVE_ERROR * abs(metrics[metric]))
    if error > tolerated:
        effect = "it cannot tell similar models apart"
        if evaluation.target is not None:
            effect += ", and the target may be met by chance"
        text = (
            f"The noise of private evaluation moves {metric} by ±{error:.2g} (one standard error), so "
            f"{effect}. Evaluate fewer times, raise ε, or hold out more examples."
        )
        if evaluation.target is None and error < _USELESS_FACTOR * tolerated:
            yield Notice("metric_noisy", text, "info")
        else:
            yield Notice("metric_noisy", text)


def warn_of_omitted(site: str, omitted: Mapping[str, str]) -> Iterator[Notice]:
    """Name the private metrics that a site leaves out because they would be wrong, with one notice for each reason."""
    for code, reason in OMISSION_REASONS.items():
        if names := [repr(name) for name in sorted(omitted) if omitted[name] == code]:
            text = f"{site} omits each of these private metrics because {reason}: {abridge(names)}. {_FIXES[code]}"
            yield Notice(f"private_metric_{code.replace('-', '_')}", text)
