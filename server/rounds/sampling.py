"""Aggregation of the metrics that sites report."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from ...core.metric_direction import GLOBAL_PREFIX
from ...metrics.labels import TOKENS_PER_EXAMPLE
from ...plan import Plan
from ...planning.byzantine import count_byzantine


def aggregate_metrics(plan: Plan, metrics: Iterable[tuple[int, Mapping[str, float]]]) -> dict[str, float]:
    """Aggregate the sites' (number of examples, metrics) pairs.

    Metrics can stop a run, so Byzantine-robust plans use the median. Other plans use the weighted mean.
    """
    return median_metrics(metrics) if uses_median(plan) else weighted_mean(metrics, plan.aggregator.max_examples)


def uses_median(plan: Plan) -> bool:
    """Return whether the plan tolerates Byzantine sites, and therefore takes the median of the sites' metrics."""
    return count_byzantine(plan) != 0


def weighted_mean(metrics: Iterable[tuple[int, Mapping[str, float]]], max_examples: int) -> dict[str, float]:
    """Average each metric over the sites that report it, weighted by example counts capped at ``max_examples``.

    An accuracy and a perplexity are weighted by tokens, if a site reports their number.
    """
    reported: dict[str, list[tuple[float, float]]] = {}
    for num_examples, values in metrics:
        num_tokens = num_examples * max(0, values.get(TOKENS_PER_EXAMPLE, 1))
        for name, value in values.items():
            count = num_tokens if name.removeprefix(GLOBAL_PREFIX) in ("accuracy", "perplexity") else num_examples
            reported.setdefault(name, []).append((min(count, max_examples), value))
    return {name: _mean(name, pairs) for name, pairs in sorted(reported.items()) if any(weight for weight, _ in pairs)}


def median_metrics(metrics: Iterable[tuple[int, Mapping[str, float]]]) -> dict[str, float]:
    """Return each metric's median over the sites with examples. An honest majority keeps it in the honest range."""
    reported: dict[str, list[float]] = {}
    for num_examples, values in metrics:
        for name, value in values.items() if num_examples else ():
            reported.setdefault(name, []).append(value)
    return {name: _median(sorted(values)) for name, values in sorted(reported.items())}


def _median(ascending: list[float]) -> float:
    low, high = ascending[(len(ascending) - 1) // 2], ascending[len(ascending) // 2]
    return low if low == high else low / 2 + high / 2  # their sum might overflow


def _mean(name: str, pairs: list[tuple[float, float]]) -> float:
    total = sum(weight for weight, _ in pairs)
    counted = [value for weight, value in pairs if weight]
    mean = sum(weight / total * value for weight, value in pairs)
    if name.removeprefix(GLOBAL_PREFIX) == "perplexity" and min(value for _, value in pairs) > 0:
        mean = math.prod(value ** (weight / total) for weight, value in pairs)  # its logarithm is the mean
    # Rounding must not push the mean outside the range of its values, where it could overflow.
    return min(max(mean, min(counted)), max(counted))
