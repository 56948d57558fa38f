"""Notices for a plan's evaluation settings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from ...core.metric_direction import infer_goal, is_standard_name
from ...core.notice import Notice
from ...metrics.layout import COUNTED_NAMES
from ...plan import Plan
from ...protos.messages import StudyReview
from ..rule_choice import distrusts_metrics

EXACT_METRICS = "evaluation_exact"
_EXACT_TEXT = (
    "Evaluation metrics are exact at sites whose policy allows it, so differential privacy does not cover the "
    "records that they evaluate on. Add [evaluation.privacy], or set evaluation.every = 0."
)


def describe_evaluation(plan: Plan) -> Iterator[Notice]:
    """Yield notices on what evaluation reveals, if the plan uses differential privacy or masks its metrics."""
    evaluation = plan.evaluation
    if not evaluation.every:
        return
    if evaluation.privacy is not None:
        yield from describe_private_metrics(plan)
    if _leaves_metrics_exact(plan) and plan.example_privacy is None:  # under DP-SGD, sites add noise themselves
        yield Notice(EXACT_METRICS, _EXACT_TEXT, "info")
    if not evaluation.is_pooled:
        return
    text = f"The server learns {', '.join(evaluation.pooled_metrics)} and the example counts only pooled over sites."
    if evaluation.privacy is None and (counted := COUNTED_NAMES.intersection(evaluation.pooled_metrics)):
        what = (
            "all scores with their labels"
            if any(name.endswith("auc") for name in counted)
            else "the counts behind them"
        )
        text += f" With PooledMetrics it also learns {what}, but not their sites."
    yield Notice("evaluation_masked", text, "info")
    if distrusts_metrics(plan):
        text = (
            "One Byzantine site can falsify securely aggregated metrics, so they do not steer this run: the best model "
            "is the latest, and evaluation.target does not end it."
        )
        yield Notice("evaluation_not_robust", text, "info")
    elif plan.aggregator.name != "mean":
        text = (
            "Securely aggregated metrics are means, not medians: one Byzantine site can choose the best model or "
            "meet the target."
        )
        yield Notice("evaluation_not_robust", f"{text} Check the model on data that you trust.")


def check_exact_metrics(plan: Plan, reviews: Iterable[StudyReview]) -> Iterator[Notice]:
    """Warn if sites send exact metrics in a private run. This replaces the plan's note, which cannot know budgets."""
    if not _leaves_metrics_exact(plan):
        return
    if any(review.metrics == "exact" for review in reviews):
        yield Notice(EXACT_METRICS, _EXACT_TEXT)


def _leaves_metrics_exact(plan: Plan) -> bool:
    """Return whether a plan asks for differential privacy in training, but not in evaluation."""
    if not plan.evaluation.every or plan.evaluation.privacy is not None:
        return False
    return plan.privacy is not None or plan.secure.noise != "none"


def describe_private_metrics(plan: Plan) -> Iterator[Notice]:
    """Yield how the metrics of private evaluation differ from exact ones."""
    privacy = plan.evaluation.privacy
    if privacy is None or not plan.evaluation.every:
        return
    counted = [name for name in privacy.bounds if name in COUNTED_NAMES]
    means = {name: one for name, one in privacy.bounds.items() if name not in counted}
    if bounds := ", ".join(f"{name} to [{low:g}, {high:g}]" for name, (low, high) in means.items()):
        text = f"Evaluation metrics are noisy means of per-example values, after clipping {bounds}."
        yield Notice("evaluation_private", f"{text} Values outside the bounds bias the mean.", "info")
    if names := ", ".join(counted):
        text = f"Private evaluation computes {names} from noisy counts if the task has PooledMetrics."
        yield Notice("evaluation_private_counts", text, "info")


def check_bounds(plan: Plan, metrics: Mapping[str, float]) -> Iterator[Notice]:
    """Warn if a loss or error metric is in the upper half of its clipping range, which suggests heavy clipping."""
    bounds = plan.evaluation.privacy.bounds if plan.evaluation.privacy else {}
    suspects = [
        f"{name} is {metrics[name]:.4g} with bounds [{low:g}, {high:g}]"
        for name, (low, high) in bounds.items()
        if name not in COUNTED_NAMES and infer_goal(name) == "min" and metrics.get(name, low) > (low + high) / 2
    ]
    if suspects:
        text = (
            f"Clipping may have lowered the evaluation metrics: {', '.join(suspects)}. "
            "Widen evaluation.privacy.bounds if single examples can exceed them."
        )
        yield Notice("evaluation_near_bound", text)


def describe_direction(plan: Plan) -> Iterator[Notice]:
    """State whether lower or higher values are better, as a warning if that is only an assumption."""
    evaluation = plan.evaluation
    if not evaluation.every or distrusts_metrics(plan):
        return
    better = "higher" if evaluation.larger_is_better else "lower"
    text = f"metric {evaluation.metric!r}: {better} is better"
    if evaluation.target is not None:
        text += f", and the run ends at {evaluation.target:g} or {better}"
    if evaluation.goal or is_standard_name(evaluation.metric):
        source = "set by evaluation.goal" if evaluation.goal else "inferred from the name"
        yield Notice("metric_direction", f"{text} ({source})", "info")
    else:
        fix = 'set goal = "min" or "max" under [evaluation]'
        yield Notice("metric_direction", f"{text} (assumed, because the name is not a standard one); {fix}")
