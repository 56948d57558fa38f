"""Metrics with noise for differential privacy: their precision, and their intervals."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ...metrics.layout import CLASSIFICATION_METRICS, R2, SEGMENTATION_METRICS
from ...protos.v1 import operations_pb2 as pb

Z = 1.96  # standard errors on each side of a 95% interval
_SHARES = frozenset({*CLASSIFICATION_METRICS, *SEGMENTATION_METRICS, "accuracy"})


@dataclass(frozen=True, slots=True)
class NoisyValue:
    """A rounded value, with the 95% interval of its noise."""

    value: float
    low: float
    high: float


def is_noisy(plan: Mapping[str, Any], curves: pb.Curves) -> bool:
    """Return whether the plan or the sites add noise to a run's evaluation."""
    pooled = json.loads(curves.pooled_json or "null") or {}
    return bool(plan["evaluation"].get("privacy") or pooled.get("private_sites"))


def round_to_error(value: float, error: float) -> float:
    """Round a value to the place of its error's second significant digit."""
    return round(value, 1 - math.floor(math.log10(error))) if 0 < error < math.inf else value


def collect_noisy(curves: pb.Curves, name: str) -> dict[int, NoisyValue]:
    """Return the evaluations of a metric whose noise is known, by round. Intervals stay within the metric's range."""
    found, stated = {}, json.loads(curves.bounds_json or "{}").get(name)
    for point in curves.points:
        if name in point.evaluation_metrics and (error := point.standard_errors.get(name)):
            value = point.evaluation_metrics[name]
            lowest, highest = stated or _find_range(name)
            low, high = max(value - Z * error, min(lowest, value)), min(value + Z * error, max(highest, value))
            found[point.round] = NoisyValue(*(round_to_error(one, error) for one in (value, low, high)))
    return found


def _find_range(name: str) -> tuple[float, float]:
    """Return the range of a metric that follows from counts, and so has no stated bounds."""
    name = name.rpartition("/")[2]
    if name == R2:
        return -math.inf, 1.0
    return (0.0, 1.0) if name in _SHARES else (0.0, math.inf)
