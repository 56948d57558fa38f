"""Differentially private clipping ranges for values of unknown scale, from a histogram with geometric bins.

Shape suffixes: M metrics, B bins.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt

from . import gaussian

Range = tuple[float, float]

_RATIO = 4.0  # between the edges of a bin
_NUM_BINS = 20  # on each side of the starting range
_SIGNIFICANT = 5.0  # noise standard deviations; a false alarm would multiply the noise of the mean
_FILLED = 2.0  # the same for a bin that lies next to a significant one
_MIN_SHARE = 0.1  # of the units; clipping fewer usually costs less than the noise of a wider range
HEADROOM = 2.0  # for a tail that the noise hides


def count_magnitudes(
    units: Sequence[Sequence[Mapping[str, float]]], highs: Mapping[str, float]
) -> npt.NDArray[np.float64]:
    """Return each metric's histograms of its non-negative and of its negative values, with the shape (M, 2, B).

    Bin 0 holds the magnitudes up to the metric's entry in ``highs``. A unit adds a total of at most 1 per metric.
    """
    counts_M2B = np.zeros((len(highs), 2, _NUM_BINS + 1))
    for counts_2B, (name, high) in zip(counts_M2B, highs.items(), strict=True):
        edges_B = high * _RATIO ** np.arange(_NUM_BINS)
        for examples in units:
            for example in examples:
                value = example.get(name, math.nan)
                if not math.isnan(value):
                    counts_2B[int(value < 0), np.searchsorted(edges_B, abs(value))] += 1 / len(examples)
    return counts_M2B


def estimate_ranges(
    units: Sequence[Sequence[Mapping[str, float]]],
    highs: Mapping[str, float],
    noise_multiplier: float,
    headroom: float = HEADROOM,
) -> dict[str, Range]:
    """Widen each range [0, high] if many values lie outside it. This is one Gaussian mechanism over the ``units``."""
    counts_M2B = count_magnitudes(units, highs)
    flat = counts_M2B.reshape(-1)
    deviation = gaussian.deviation(noise_multiplier, math.sqrt(len(highs)), len(flat))
    gaussian.to_grid(flat, deviation)
    gaussian.add_noise(flat, gaussian.fresh_secret(), "ranges")
    gaussian.from_grid(flat, deviation)
    ranges = {}
    for counts_2B, (name, high) in zip(counts_M2B, highs.items(), strict=True):
        total = counts_2B[counts_2B > _FILLED * deviation].sum()
        least = max(_SIGNIFICANT * math.sqrt(2) * deviation, _MIN_SHARE * total)
        positive_B, negative_B = counts_2B
        positive_B[0] = 0  # these values are within the range already
        above, below = _find_extent(positive_B, least, deviation), _find_extent(negative_B, least, deviation)
        ranges[name] = (0.0 - headroom * below * high, max(1.0, headroom * above) * high)
    return ranges


def _find_extent(counts_B: npt.NDArray[np.float64], least: float, deviation: float) -> float:
    """Return the multiple of bin 0's edge that covers the last two bins with ``least`` values, or 0 if none have."""
    found = np.flatnonzero(counts_B[:-1] + counts_B[1:] > least)
    if not len(found):
        return 0.0
    last = int(found[-1])
    if counts_B[last + 1] > max(_FILLED * deviation, _MIN_SHARE * counts_B[last]):
        last += 1
    return _RATIO**last
