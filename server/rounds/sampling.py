"""Aggregation of the metrics that sites report."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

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
    """Average each metric over the sites that report it, weighted by example counts capped at ``max_examples``."""
    reported: dict[str, list[tuple[int, float]]] = {}
    for num_examples, values in metrics:
        for name, value in values.items():
            reported.setdefault(name, []).append((min(num_examples, max_examples), value))
    return {name: _mean(pairs) for name, pairs in sorted(reported.items()) if any(weight for weight, _ in pairs)}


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


def _mean(pairs: list[tuple[int, float]]) -> float:
    total = sum(weight for weight, _ in pairs)
    counted = [value for weight, value in pairs if weight]
    mean = sum(weight / total * value for weight, value in pairs)
    # Rounding must not push the mean outside the range of its values, where it could overflow.
    return min(max(mean, min(counted)), max(counted))
