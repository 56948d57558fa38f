"""Federated analytics: count, sum, mean and variance from fixed-point power sums.

Let x be a value's offset from the centre of its range, in steps of 1/scale, and X the largest possible |x|. A record
adds (X, x), or (X², Xx, x²) for a variance, to the summed integers ("counters"), so that all have the same sensitivity.

Shape suffixes: R records, K counters.
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from .answer import Estimate, Integers, estimate, is_small_count, suppress_estimate
from .query import Count, Mean, Sum, Variance


def encode(question: Count | Sum | Mean | Variance, values_R: npt.NDArray[np.float64]) -> Integers:
    """Clip and quantise a site's values, and return their counters."""
    num = len(values_R)
    if isinstance(question, Count):
        return np.array([num], np.int64)
    clipped_R = np.clip(values_R, question.low, question.high)
    steps_R = np.rint(clipped_R * question.scale).astype(np.int64) - question.centre
    bound, total = question.largest, int(steps_R.sum())
    if isinstance(question, Variance):
        return np.array([bound**2 * num, bound * total, int(np.dot(steps_R, steps_R))], np.int64)
    return np.array([bound * num, total], np.int64)


def num_records(question: Count | Sum | Mean | Variance, counters_K: Integers) -> float:
    """Return the number of records counted, which is exact without noise."""
    if isinstance(question, Count):
        return float(counters_K[0])
    unit = question.largest**2 if isinstance(question, Variance) else question.largest
    return float(int(counters_K[0]) / unit)


def decode(
    question: Count | Sum | Mean | Variance, counters_K: Integers, deviation: float, withhold_below: int
) -> list[Estimate]:
    """Decode the statistic, suppressing it if the record count is small or indistinguishable from noise.

    ``deviation`` is the standard deviation of the noise in each counter.
    """
    num = num_records(question, counters_K)
    if is_small_count(num, withhold_below):
        return [suppress_estimate(question.kind)]
    if isinstance(question, Count):
        return [estimate("count", num, deviation=deviation, least=0.0)]
    if counters_K[0] <= 2 * deviation:  # the first counter is the scaled record count
        return [suppress_estimate(question.kind)]
    return [_estimate_moment(question, counters_K, num, deviation)]


def _estimate_moment(question: Sum | Mean | Variance, counters_K: Integers, num: float, deviation: float) -> Estimate:
    """Estimate a statistic, allowing half a step of rounding per value and propagating noise to first order."""
    bound, half = question.largest, 0.5 / question.scale  # X, and half a step
    if isinstance(question, Sum):
        value = (question.centre * num + int(counters_K[1])) / question.scale
        spread = math.hypot(question.centre / bound, 1) * deviation / question.scale
        return estimate("sum", value, error=num * half, deviation=spread)
    if isinstance(question, Mean):
        mean = int(counters_K[1]) / num
        spread = math.hypot(mean / bound, 1) * deviation / (num * question.scale)
        value = (question.centre + mean) / question.scale
        return estimate("mean", value, error=half, deviation=spread, least=question.low, most=question.high)
    mean, square = int(counters_K[1]) / (bound * num), int(counters_K[2]) / num
    value = max(0.0, square - mean**2) / question.scale**2
    slopes = (1.0, 2 * mean / bound, (2 * mean**2 - square) / bound**2)
    spread = math.hypot(*slopes) * deviation / (num * question.scale**2)
    return estimate("variance", value, error=half * (2 * math.sqrt(value) + half), deviation=spread, least=0.0)
