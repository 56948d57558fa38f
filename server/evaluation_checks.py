"""Validation and notices for a plan's evaluation settings."""

from __future__ import annotations

from collections.abc import Iterator

from ..errors import ConfigError
from ..plan import Plan
from .history import Notice


def validate_evaluation(plan: Plan) -> None:
    """Raise ConfigError if the plan's coordinator cannot protect evaluation as asked."""
    if plan.evaluation.protected and plan.gossip is not None:
        raise ConfigError(
            "gossip runs support neither evaluation.privacy nor evaluation.protection",
            hint="remove them, and set evaluation.every = 0 if no exact metric may leave a site",
        )


def describe_evaluation(plan: Plan) -> Iterator[Notice]:
    """Yield what evaluation reveals, if the plan protects anything."""
    evaluation = plan.evaluation
    if not evaluation.every:
        return
    if evaluation.privacy is not None:
        bounds = ", ".join(f"{name} to [{low:g}, {high:g}]" for name, (low, high) in evaluation.privacy.bounds.items())
        text = f"Evaluation metrics are noisy means of per-example values, after clipping {bounds}."
        yield Notice("evaluation_private", text, "info")
    elif plan.privacy is not None or plan.secure.noise != "none":
        text = (
            "Evaluation metrics are exact, so differential privacy does not cover the records that sites evaluate on. "
            "Add [evaluation.privacy], or set evaluation.every = 0."
        )
        yield Notice("evaluation_exact", text)
    if evaluation.protection == "none":
        return
    text = f"The server learns {', '.join(evaluation.pooled_metrics)} and the example counts only pooled over sites."
    yield Notice("evaluation_masked", text, "info")
    if plan.aggregator.name != "mean":
        text = "Pooled metrics are means, not medians: one Byzantine site can choose the best model or meet the target."
        yield Notice("evaluation_not_robust", text)
