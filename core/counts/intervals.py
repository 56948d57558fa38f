"""Confidence intervals that cover both the sampling error and the privacy noise.

They are score intervals, like Wilson's: each holds the values that the data do not reject. Unlike a standard error at
the estimate, this stays valid near 0 and 1, and widens to the whole range if the noise hides the number of examples.
Shape suffix: G candidate values.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

Floats = NDArray[np.float64]
Z = NormalDist().inv_cdf(0.975)
CANDIDATES_G: Floats = np.linspace(0, 1, 2001)


@dataclass(frozen=True, slots=True)
class Interval:
    """An estimate with its 95% confidence interval."""

    value: float
    low: float
    high: float

    def __str__(self) -> str:
        return f"{self.value:.3g} ({self.low:.3g} to {self.high:.3g})"

    def to_json(self) -> dict[str, float]:
        """Return the three values by name."""
        return {"value": float(self.value), "low": float(self.low), "high": float(self.high)}


def invert_test(value: float, residual_G: Floats, variance_G: Floats) -> Interval:
    """Return ``value`` in [0, 1], with the range of the candidates whose residual its variance explains."""
    value = min(max(float(value), 0.0), 1.0)
    accepted = CANDIDATES_G[residual_G**2 <= Z**2 * variance_G]
    step = CANDIDATES_G[1]
    low = max(0.0, accepted.min(initial=value) - step)
    high = min(1.0, accepted.max(initial=value) + step)
    return Interval(value, round(float(low), 4), round(float(high), 4))


def estimate_rate(hits: float, misses: float, hit_noise: float = 0.0, miss_noise: float = 0.0) -> Interval | None:
    """Return the share of hits, or None without any example. The last two arguments are variances of the noise."""
    hits = max(hits, 0.0)
    misses = max(misses, 0.0)
    count = hits + misses
    if count <= 0:
        return None
    rate_G = CANDIDATES_G
    variance_G = count * rate_G * (1 - rate_G) + hit_noise * (1 - rate_G) ** 2 + miss_noise * rate_G**2
    return invert_test(hits / count, hits - count * rate_G, variance_G)


def estimate_score(sums_3: Floats, noise_3: Floats, cluster_size: float = 1.0) -> Interval | None:
    """Return the mean of scores in [0, 1] from the sums of x, 1 - x and x (1 - x), and the variances of their noise.

    This is the quasi-binomial interval: Wilson's, with the variance scaled to that of the scores. The scores of a
    cluster count as one observation.
    """
    hits, misses = sums_3[:2].clip(min=0).tolist()
    count, dispersion = hits + misses, 1.0
    if (size := count / cluster_size) > 2 and hits * misses > 0:
        binomial = hits * misses / count
        doubt = math.sqrt(noise_3 @ [(misses / count) ** 4, (hits / count) ** 4, 1])
        student = (1 + 1.21 / (size - 2)) ** 2 * size / (size - 1)  # the first factor is (t / z)², to within 3%
        dispersion = min(1.0, 1e-6 + student * (max(0.0, binomial - sums_3[2]) + doubt) / binomial)
    scale = dispersion * cluster_size
    return estimate_rate(hits / scale, misses / scale, *(noise_3[:2] / scale**2))


def estimate_mean(value: float, count: float, bounds: tuple[float, float], error: float = 0.0) -> Interval:
    """Return a mean of ``count`` bounded values, whose noise has the standard deviation ``error``.

    Their variance is unknown, so this takes the largest that the bounds allow. That is exact for an accuracy.
    """
    low, high = bounds
    width = high - low
    share = min(max((value - low) / width, 0.0), 1.0)
    variance_G = CANDIDATES_G * (1 - CANDIDATES_G) / max(count, 1.0) + (error / width) ** 2
    found = invert_test(share, share - CANDIDATES_G, variance_G)
    return Interval(low + width * found.value, low + width * found.low, low + width * found.high)


def average_intervals(parts: Sequence[Interval], correlation: float = 0.0) -> Interval:
    """Return the mean of estimates whose errors have a common correlation, by the MOVER method."""

    def combine(distances: Sequence[float]) -> float:
        variance = (1 - correlation) * math.hypot(*distances) ** 2 + correlation * sum(distances) ** 2
        return math.sqrt(variance) / len(parts)

    value = sum(one.value for one in parts) / len(parts)
    below = combine([one.value - one.low for one in parts])
    above = combine([one.high - one.value for one in parts])
    return Interval(value, max(0.0, value - below), min(1.0, value + above))
