"""The statistics of a regression, and the pooled metrics that follow from them.

Shape suffixes: B bins, S sites, G candidate values, N examples.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from ..core.counts.intervals import CANDIDATES_G, Interval, Z, invert_test
from ..errors import ProtocolError
from .layout import MAX_COUNT, R2, REGRESSION, Counts
from .ranks import Floats
from .skill import Skill

PREFIX = "regression 1:"
MAGNITUDES_B: Floats = np.append(0.0, 2.0 ** np.arange(-30, 41))
# Shares of 1 / noise_multiplier², which adds up when Gaussian mechanisms are composed.
ERRORS_SHARE, CENTRE_SHARE, WIDTH_SHARE, MOMENTS_SHARE = 0.25, 0.15, 0.1, 0.5
MOMENT_WEIGHTS_5: Floats = np.sqrt([0.27, 0.04, 0.1, 0.55, 0.04])  # a unit vector
WIDTH = 1.6  # of the clipping range on each side, in root mean square distances from its centre

_STEPS = 1 << 16  # fixed-point steps per unit of a counter
_SIGNIFICANT = 4.0  # noise standard deviations of three adjacent bins
_FILLED = 2.0  # the same for one bin next to them
# Dozens of bins are empty, and a false peak among them would multiply the estimate by up to 2⁴⁰.
_ISOLATED = 5.0  # the limit for three bins beyond a gap
_MAX_GAP = 3  # in bins
_SQUARE_EXCESS = 1.08  # dividing a value between two bins adds 0 to 12.5% to its square
_SQUARE_ERROR = 0.02  # the relative error that remains


@dataclass(frozen=True, slots=True, eq=False)
class RegressionSums:
    """The statistics of one site, or their sum over sites.

    Attributes:
        noise_multiplier: The cost of all of them together, or 0 if they are exact.
        errors_B: A histogram of the absolute errors over ``MAGNITUDES_B``.
        moments_5: The sums of 1, y, y², (1 + gain) / 2 and min(gain², 1), where gain = y² - (y - prediction)². Targets
            and predictions are clipped to one range and mapped to [-1, 1]. All are 0 if the noise hides that range.
    """

    noise_multiplier: float
    errors_B: Floats
    moments_5: Floats

    def to_text(self) -> str:
        """Encode one site's statistics without rounding them to counts."""
        return PREFIX + " ".join(f"{value:.8g}" for value in (self.noise_multiplier, *self.errors_B, *self.moments_5))

    def to_counts(self) -> Counts:
        """Return counters that can be added over sites. The moments move to the site's mean, which a sum would hide."""
        count, targets, squares, shifted, gain_squares = self.moments_5.tolist()
        moments_5 = np.zeros(5)
        if count >= 1:
            noise = (self.noise_multiplier / MOMENT_WEIGHTS_5[1]) ** 2 / MOMENTS_SHARE
            mean_square = min(1.0, (targets / count) ** 2)
            offset = max(0.0, count * mean_square - noise / count)
            offset_variance = 4 * mean_square * (noise + max(0.0, squares))
            moments_5[:] = count, 0, squares - offset, shifted - offset / 2, gain_squares + offset_variance
        values = _STEPS * np.array([self.noise_multiplier**2, *self.errors_B, *moments_5])
        layout = replace(REGRESSION, noisy=self.noise_multiplier > 0)
        return Counts(layout, np.rint(values).clip(1 - MAX_COUNT, MAX_COUNT - 1).astype(np.int64))

    @staticmethod
    def from_counts(counts: Counts) -> RegressionSums:
        """Decode ``to_counts``, or a sum of its results. Raise ProtocolError for other counts."""
        if counts.layout.kind != "regression":
            raise ProtocolError("the counts are not those of a regression")
        values = counts.values_K / _STEPS
        return RegressionSums(math.sqrt(max(0.0, values[0])), values[1:-5], values[-5:])

    @staticmethod
    def from_text(text: str) -> RegressionSums:
        """Decode ``to_text``, or the text of ``to_counts``. Raise ProtocolError if it is malformed."""
        if not text.startswith(PREFIX):
            return RegressionSums.from_counts(Counts.from_text(text))
        try:
            values = np.array(text.removeprefix(PREFIX).split(), np.float64).reshape(1 + len(MAGNITUDES_B) + 5)
        except ValueError:
            raise ProtocolError("the regression's statistics have an unknown format") from None
        if not (np.abs(values) < MAX_COUNT).all():
            raise ProtocolError("a regression's statistic exceeds 2⁴⁸")
        return RegressionSums(float(values[0]), values[1:-5], values[-5:])


def list_moments(scaled_2N: Floats) -> Floats:
    """Clip predictions and targets to [-1, 1], and return each example's terms of ``moments_5``."""
    outputs_N, targets_N = scaled_2N.clip(-1, 1)
    gains_N = targets_N**2 - (targets_N - outputs_N) ** 2
    return np.column_stack([np.ones_like(gains_N), targets_N, targets_N**2, (1 + gains_N) / 2, (gains_N**2).clip(0, 1)])


def sum_exactly(pairs: Collection[Floats]) -> RegressionSums:
    """Return the moments of predictions and their targets without noise. Exact metrics need no histogram."""
    largest = MAGNITUDES_B[-1]
    pairs_2N = np.nan_to_num(np.reshape(list(pairs), (-1, 2)), nan=largest).clip(-largest, largest).T
    moments_5 = np.zeros(5)
    if pairs and np.ptp(pairs_2N[1]):
        centred_2N = pairs_2N - np.median(pairs_2N[1])
        width = WIDTH * math.sqrt(np.square(centred_2N).max(axis=0).mean())
        moments_5 = list_moments(centred_2N / width).sum(axis=0)
    return RegressionSums(0.0, np.zeros_like(MAGNITUDES_B), moments_5)


def count_filled_bins(counts_B: Floats, deviation: float) -> int:
    """Return the number of bins up to the last one that stands out from the noise."""
    heights = np.convolve(counts_B, np.ones(3), "valid") / math.sqrt(3)
    if heights.max() <= _SIGNIFICANT * deviation:
        return 0
    last = int(heights.argmax())
    for index in range(last + 1, len(heights)):
        limit = _SIGNIFICANT if index - last <= _MAX_GAP else _ISOLATED
        if heights[index] > limit * deviation:
            last = index
    end = last + 1
    while end < len(counts_B) and counts_B[end] > _FILLED * deviation:
        end += 1
    return end


def estimate_regression_errors(sites: Collection[RegressionSums], count: float) -> dict[str, dict[str, Any]]:
    """Return the MAE and RMSE of ``count`` errors, which are clipped to the last bin that stands out from the noise.

    The unclipped metrics have no upper limit, because the noise can hide one error of any size.
    """
    errors_B = np.sum([site.errors_B for site in sites], axis=0)
    deviation = math.hypot(*(site.noise_multiplier for site in sites)) / math.sqrt(ERRORS_SHARE)
    result = {}
    if end := count_filled_bins(errors_B, deviation):
        values_B = MAGNITUDES_B.clip(max=MAGNITUDES_B[end - 1])
        for name, power in (("clipped_mae", 1), ("clipped_rmse", 2)):
            # The far bins mostly add noise, so only the upper limit uses them.
            value, low, high = _estimate_error(errors_B[: end + 1], values_B[: end + 1], count, deviation, power)
            high = max(high, _estimate_error(errors_B, values_B, count, deviation, power)[2])
            result[name] = {"value": value, "low": low, "high": high, "bounds": [0.0, float(values_B[-1])]}
    return result


def _estimate_error(counts_B: Floats, values_B: Floats, count: float, deviation: float, power: int) -> list[float]:
    """Return the mean or the root mean square of a histogram, and the ends of its interval."""
    values_B = values_B**power
    mean = max(0.0, float(counts_B @ values_B)) / count
    sampling = max(0.0, float(counts_B @ values_B**2) - count * mean**2)
    noise = deviation**2 * (values_B @ values_B + 3 * mean**2)  # the second term is the noise of the count
    error = math.sqrt(sampling + noise) / count
    if power == 2:
        mean /= _SQUARE_EXCESS
        error = math.hypot(error, _SQUARE_ERROR * mean)
    return [min(max(0.0, mean + side * Z * error), float(values_B[-1])) ** (1 / power) for side in (0, -1, 1)]


def assess_r2(sites: Collection[RegressionSums]) -> Skill | None:
    """Return R² against each site's mean, but at least -1.

    Predictions that are independent of the targets remain so after clipping. No range can therefore lift them above 0.
    """
    sites = [site for site in sites if site.moments_5[0] >= 1]
    if not sites:
        return None
    counts_S, targets_S, squares_S, shifted_S, gain_squares_S = np.array([site.moments_5 for site in sites]).T
    multipliers_S = np.array([site.noise_multiplier for site in sites]) / math.sqrt(MOMENTS_SHARE)
    noise_5S = np.outer(1 / MOMENT_WEIGHTS_5, multipliers_S) ** 2
    means_S = (targets_S / counts_S).clip(-1, 1)
    offset = counts_S @ means_S**2  # what the mean gains over the centre of the range
    offset = max(0.0, offset - (noise_5S[1] / counts_S).sum())  # without the bias of squared noise
    gain = (2 * shifted_S - counts_S).sum() - offset
    total = max(squares_S.sum() - offset, 1e-9)
    r2_G = 2 * CANDIDATES_G - 1
    variance_G = (noise_5S[0] + 4 * noise_5S[3]).sum() + r2_G**2 * noise_5S[2].sum()
    variance_G += (1 - r2_G) ** 2 * (4 * means_S**2 @ (noise_5S[1] + squares_S.clip(min=0)))
    variance_G += max(0.0, gain_squares_S.sum()) + r2_G.clip(max=0) ** 2 * total
    found = invert_test((1 + gain / total) / 2, gain - r2_G * total, variance_G)
    return Skill(R2, Interval(2 * found.value - 1, 2 * found.low - 1, 2 * found.high - 1), 0.0)
