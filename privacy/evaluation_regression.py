"""Release the statistics of a regression whose targets have an unknown scale and offset.

Only ``NoisySums`` adds up values of the examples. Shape suffixes: N examples, B bins, K coordinates.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from ..metrics import regression
from ..metrics.predictions import CountedMetrics
from ..metrics.ranks import Floats
from ..metrics.regression import MAGNITUDES_B, MOMENT_WEIGHTS_5, RegressionSums
from .mechanisms import gaussian

NUM_BISECTIONS = 20  # they find the median to four digits


@dataclass(frozen=True, slots=True)
class NoisySums:
    """Gaussian mechanisms over examples whose weights add up to at most 1 for each privacy unit."""

    weights_N: Floats
    noise_multiplier: float

    def release(self, rows_NK: Floats, share: float) -> Floats:
        """Clip each row to a norm of 1, and return their noisy sum at the cost of ``share``."""
        sums_K: Floats = (self.weights_N / np.linalg.norm(rows_NK, axis=1).clip(min=1)) @ rows_NK
        deviation = gaussian.deviation(self.noise_multiplier / math.sqrt(share), 1.0, len(sums_K))
        gaussian.to_grid(sums_K, deviation)
        gaussian.add_noise(sums_K, gaussian.fresh_secret(), "regression")
        gaussian.from_grid(sums_K, deviation)
        return sums_K


def release_regression(
    units: Sequence[Sequence[Mapping[str, float]]], count: int, noise_multiplier: float, *, is_swapped: bool = False
) -> RegressionSums:
    """Return a site's statistics, at the cost of one Gaussian mechanism over the ``units``.

    Args:
        count: The noisy number of units, from an earlier release.
        is_swapped: Whether the examples hold their targets in the place of the predictions.
    """
    rows = []
    for examples in units:
        counted = [one for one in examples if isinstance(one, CountedMetrics)]
        pairs = [pair[::-1] if is_swapped else pair for one in counted for pair in one.list_pairs()]
        rows += [(*pair, 1 / len(pairs)) for pair in pairs if math.isfinite(pair[1])]
    largest = MAGNITUDES_B[-1]
    outputs_N, targets_N, weights_N = np.nan_to_num(np.reshape(rows, (-1, 3)), nan=largest).clip(-largest, largest).T
    sums = NoisySums(weights_N, noise_multiplier)
    errors_B = sums.release(bin_magnitudes(np.abs(outputs_N - targets_N)), regression.ERRORS_SHARE)
    centred_2N = np.stack([outputs_N, targets_N]) - find_median(sums, targets_N, regression.CENTRE_SHARE)
    distances_B = sums.release(bin_magnitudes(np.abs(centred_2N).max(axis=0)), regression.WIDTH_SHARE)
    end = regression.count_filled_bins(distances_B, noise_multiplier / math.sqrt(regression.WIDTH_SHARE))
    width = regression.WIDTH * math.sqrt(distances_B[:end].clip(min=0) @ MAGNITUDES_B[:end] ** 2 / count)
    if width <= 0:
        return RegressionSums(noise_multiplier, errors_B, np.zeros(5))
    moments_5 = sums.release(regression.list_moments(centred_2N / width) * MOMENT_WEIGHTS_5, regression.MOMENTS_SHARE)
    return RegressionSums(noise_multiplier, errors_B, moments_5 / MOMENT_WEIGHTS_5)


def bin_magnitudes(values_N: Floats) -> Floats:
    """Divide each value between the two nearest bins, so that the histogram keeps the mean."""
    bins_B = np.arange(len(MAGNITUDES_B))
    distances_NB: Floats = np.abs(np.interp(values_N, MAGNITUDES_B, bins_B)[:, None] - bins_B)
    return (1 - distances_NB).clip(min=0)


def find_median(sums: NoisySums, values_N: Floats, share: float) -> float:
    """Search on a signed logarithmic scale, with a noisy majority vote in each step."""
    unit = float(MAGNITUDES_B[1])
    step = math.asinh(MAGNITUDES_B[-1] / unit)
    position = 0.0
    for _ in range(NUM_BISECTIONS):
        votes_N = np.sign(values_N - unit * math.sinh(position))
        step /= 2
        position += math.copysign(step, sums.release(votes_N[:, None], share / NUM_BISECTIONS)[0])
    return unit * math.sinh(position)
