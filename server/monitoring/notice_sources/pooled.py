"""Notices about pooled metrics, and about averages over sites that could be mistaken for them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from ....core.metric_direction import POOLED_PREFIX, needs_whole_dataset
from ....core.notice import Notice
from ....errors import ProtocolError
from ....metrics.layout import COUNTED_NAMES, CountLayout
from ....metrics.summary import Summary
from ....plan import Plan
from .metrics import abridge

MAX_ERROR = 0.05  # standard error above which a noisy metric that the plan names is called imprecise
MAX_TIED = 0.4  # share of the pairs within one bin above which a noisy AUC is called too low


def warn_of_lacking(plan: Plan, sites: Collection[str]) -> Notice:
    """Warn that the metrics are not pooled because of some sites."""
    text = (
        f"The metrics are averages over sites, because no usable counts came from {abridge(sorted(sites))}. Every site "
        "needs foedus 0.3, the same PooledMetrics in its task, and a policy whose evaluation_counts allows them."
    )
    fix = "" if plan.evaluation.protected else ' Strict sites allow them with evaluation.protection = "masks".'
    return Notice("metrics_not_pooled", text + fix)


def warn_of_invalid_sum(error: ProtocolError) -> Notice:
    """Warn that a site has corrupted the securely aggregated counts."""
    return Notice(
        "metrics_not_pooled", f"There are no pooled metrics, because a site's masked counts are wrong: {error}."
    )


def check_counts(plan: Plan, layout: CountLayout, summary: Summary, errors: Mapping[str, float]) -> Iterator[Notice]:
    """Yield what limits the pooled metrics. ``errors`` holds the standard errors of noisy ones."""
    if summary.num_nan:
        text = f"{summary.num_nan} predictions have a NaN score. The metrics count them as wrong."
        yield Notice("scores_not_finite", f"{text} Check the inputs for NaN, and the training for divergence.")
    named = plan.evaluation.privacy.bounds if plan.evaluation.privacy else ()
    if noisy := [f"{name} by ±{errors[name]:.2f}" for name in named if errors.get(name, 0) > MAX_ERROR]:
        text = (
            f"The noise of private evaluation moves {abridge(noisy)} (one standard error). Evaluate less often, "
            "release fewer metrics, or hold out more examples."
        )
        yield Notice("metrics_imprecise", text)
    if layout.noisy and summary.tied > MAX_TIED:
        text = "The scores lie too close together for the bins of private evaluation, which pulls auc towards 0.5."
        yield Notice("auc_unresolved", f"{text} Judge the model by another metric.")


def check_averages(plan: Plan, metrics: Collection[str], counted: Collection[str]) -> Iterator[Notice]:
    """Name the averaged metrics, such as AUC, that are known to differ from their pooled value."""
    averaged = [name for name in sorted(metrics) if name.removeprefix(POOLED_PREFIX) not in counted]
    averaged = list(filter(needs_whole_dataset, averaged))
    if plan.evaluation.privacy is None:
        if averaged:
            text = (
                f"The sites' values of {abridge(averaged)} are averaged, which can be far from the value over all "
                "their examples. For classification and segmentation, PooledMetrics gives that value."
            )
            yield Notice("metrics_averaged", text, "info")
    elif names := [name for name in averaged if name in COUNTED_NAMES]:
        text = (
            f"The sites' values of {abridge(names)} are averaged, because there are no pooled counts. Without "
            "PooledMetrics, a site of release 0.3 averages single examples, which is not the value over the dataset."
        )
        yield Notice("metrics_averaged", text)
