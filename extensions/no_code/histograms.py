"""Estimation of a numeric column's mean and standard deviation from noisy histograms that zoom in on its values.

The first histogram has fixed bins for the orders of magnitude. Each later one splits the bins that hold values.
``deviation`` is the standard deviation of the noise in one count. Shape suffixes: B bins, W windows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]

_POWERS = tuple(4.0**power for power in range(-20, 25))  # from 1e-12 to 3e14
MAGNITUDES = (*(-power for power in reversed(_POWERS)), *_POWERS)  # the first edges; the middle bin holds zero
SIGNIFICANT = 4.0  # deviations above which a single count is taken as real
MAX_BINS = 96
_WIDE_GAP = 16  # two bins of the first histogram
_NARROW = 0.02  # a spread, relative to the mean
_FULL_PART = 2 / 3  # relative to the fullest part of a bin
_TAIL_WIDTH = 4  # with 2 / ln 2, an exponential tail would keep its mean
_WINDOW = 1.25  # the ratio of the ends of a range in which ``find_modes`` counts values


@dataclass(frozen=True, slots=True)
class Bin:
    """The estimated number of values in [low, high). The bin of zero has ``low == high``.

    Attributes:
        certain: Whether the count is too large to be noise.
    """

    low: float
    high: float
    count: float
    certain: bool = False


def find_magnitudes(counts_B: Floats, deviation: float) -> list[Bin]:
    """Return the bins of the first histogram that hold values, or none if noise hides them all."""
    middle = len(_POWERS)
    sides = {1.0: counts_B[middle + 1 : -1] / deviation, -1.0: counts_B[middle - 1 : 0 : -1] / deviation}
    main = max(sides, key=lambda sign: _find_cluster(sides[sign])[0])
    score, cluster = _find_cluster(sides[main])
    kept = {sign: scores_B > SIGNIFICANT + 1 for sign, scores_B in sides.items()}  # a false bin here would be far off
    if score > SIGNIFICANT:
        kept[main][cluster] = True
        near = slice(max(0, cluster.start - 1), cluster.stop + 1)
        score, mirrored = _find_cluster(sides[-main][near])
        kept[-main][near][mirrored] |= score > 1.5
    bins = [_make_bin(0.0, 0.0, counts_B[middle], deviation)] if counts_B[middle] > 2.5 * deviation else []
    for sign, scores_B in sides.items():
        for index in np.flatnonzero(kept[sign] & (scores_B > 0)):
            low, high = sorted((sign * _POWERS[index], sign * _POWERS[index + 1]))
            bins.append(_make_bin(low, high, scores_B[index] * deviation, deviation))
    return _drop_stray(sorted(_drop_noisy_tail(bins), key=lambda one: one.low))


def find_gap(bins: Sequence[Bin]) -> tuple[float, float] | None:
    """Return an empty range between two groups of positive values in the first histogram, if there is one."""
    certain = [one for one in bins if one.certain and one.low > 0]
    for below, above in pairwise(certain):
        between = [one for one in bins if below.high <= one.low < above.low]
        # Bins that hold only noise may bridge a wide gap, so there it is enough that none is certain.
        if above.low >= _WIDE_GAP * below.high:
            return below.high, above.low
        for first, second in pairwise([below, *between, above]):
            if first.high < second.low:
                return first.high, second.low
    return None


def find_modes(bins: Sequence[Bin], deviation: float) -> tuple[float, float] | None:
    """Return the centres of two separate groups of positive values in a refined histogram, if there are such.

    The groups must be as far apart as kilograms and pounds, or inches and centimetres. A group that lies mostly in one
    bin is ignored, since it is more likely a code or a standard dose.
    """
    positive = [one for one in bins if one.low > 0]
    if not positive:
        return None
    low_B, high_B, count_B = np.array([(one.low, one.high, one.count) for one in positive]).T
    starts_W = np.exp(np.arange(math.log(low_B.min() / _WINDOW), math.log(high_B.max()), math.log(_WINDOW) / 4))
    overlaps_WB = np.minimum(high_B, _WINDOW * starts_W[:, None]) - np.maximum(low_B, starts_W[:, None])
    counts_WB = count_B * np.maximum(overlaps_WB, 0) / (high_B - low_B)
    counts_W = counts_WB.sum(axis=1)
    # The margin for DP noise is the wider one, because bins that it hides are dropped and look like a valley.
    margins_W = 3 * np.sqrt(counts_W) + 6 * deviation * np.sqrt((counts_WB > 0).sum(axis=1))
    for valley in np.argsort(counts_W[1:-1]) + 1:
        peaks = [int(counts_W[:valley].argmax()), valley + 1 + int(counts_W[valley + 1 :].argmax())]
        least = np.maximum(2 * counts_W[valley] + margins_W[peaks], 0.03 * count_B.sum())
        are_spread = (counts_WB[peaks].max(axis=1) < 0.6 * counts_W[peaks]).all()
        first, second = starts_W[peaks] * math.sqrt(_WINDOW)
        if (counts_W[peaks] > least).all() and are_spread and second > 1.7 * first:
            return float(first), float(second)
    return None


def split_bins(bins: Sequence[Bin], deviation: float) -> tuple[float, ...]:
    """Return the edges of the next histogram: the fuller a bin is, the more parts it can afford."""
    total, edges = sum(one.count for one in bins), set[float]()
    for one in bins:
        parts = max(2, int(min(one.count / (2 * deviation), MAX_BINS * one.count / total, 32)))
        edges.update(np.linspace(one.low, one.high, parts + 1).tolist() if one.low < one.high else ())
    return tuple(sorted(edges))


def refine_bins(bins: Sequence[Bin], edges: Sequence[float], counts_B: Floats, deviation: float) -> list[Bin]:
    """Distribute the count of each bin over its parts in a histogram with the edges from ``split_bins``."""
    parts = [
        _make_bin(low, high, count, deviation)
        for (low, high), count in zip(pairwise(edges), counts_B[1:-1], strict=True)
    ]
    refined = []
    for one in bins:
        inside = [part for part in parts if one.low <= part.low and part.high <= one.high]
        scores_B = np.array([part.count / deviation for part in inside])
        score, cluster = _find_cluster(scores_B)
        if score <= 1:
            refined.append(one)
            continue
        kept_B = scores_B > SIGNIFICANT - 1
        kept_B[cluster] |= scores_B[cluster] > 0
        if one.certain:  # so are its fullest parts, or a thin tail would be dropped as noise
            least = _FULL_PART * scores_B.max() * deviation
            inside = [replace(part, certain=part.certain or part.count >= least) for part in inside]
        factor = one.count / (scores_B[kept_B].sum() * deviation)
        refined += [replace(p, count=p.count * factor) for p, kept in zip(inside, kept_B, strict=True) if kept]
    return _drop_stray(refined)


def trim_tails(bins: Sequence[Bin]) -> list[Bin]:
    """Narrow the two outer bins to the range that their values are likely to fill.

    A few values just beyond a power of four share a bin that is several times as wide as all others together. Taken
    as uniform, they would double the spread and make a symmetric column look skewed.
    """
    for _ in range(2):
        bins = [replace(one, low=-one.high, high=-one.low) for one in reversed(_trim_upper_tail(bins))]
    return list(bins)


def compute_moments(bins: Sequence[Bin]) -> tuple[float, float]:
    """Return the mean and the standard deviation, taking the values as uniform within each bin."""
    low_B, high_B, count_B = np.array([(one.low, one.high, one.count) for one in bins]).T
    mean = float(np.average((low_B + high_B) / 2, weights=count_B))
    squares_B = ((low_B + high_B) / 2 - mean) ** 2 + (high_B - low_B) ** 2 / 12
    return mean, math.sqrt(np.average(squares_B, weights=count_B))


def compute_skewness(bins: Sequence[Bin]) -> float:
    """Return the third standardised moment of the bins' centres, or 0 if the values do not vary."""
    if len(bins) < 2:
        return 0.0
    mean, spread = compute_moments(bins)
    cubes = [(((one.low + one.high) / 2 - mean) / spread) ** 3 for one in bins]
    return float(np.average(cubes, weights=[one.count for one in bins]))


def is_resolved(bins: Sequence[Bin]) -> bool:
    """Return whether the fullest bin is narrow compared with the spread. Years and pH values need more zoom."""
    fullest = max(bins, key=lambda one: one.count)
    return fullest.high - fullest.low <= 1.5 * compute_moments(bins)[1]


def looks_constant(bins: Sequence[Bin]) -> bool:
    """Return whether the last zoom still shows a single value. Its spread is then only the width of a bin."""
    mean, spread = compute_moments(bins)
    return not is_resolved(bins) and spread < _NARROW * abs(mean)


def _make_bin(low: float, high: float, count: float, deviation: float) -> Bin:
    return Bin(low, high, float(count), bool(count > (SIGNIFICANT + 0.5) * deviation))


def _drop_noisy_tail(bins: Sequence[Bin]) -> list[Bin]:
    """Drop the bins of the first histogram that lie more than one bin beyond the outermost certain one.

    A run of bins with positive noise looks like a long tail, and each of them would quadruple the column's scale.
    If no bin is certain, the fullest one sets the limit.
    """
    nonzero = [one for one in bins if one.low < one.high]
    if not nonzero:
        return list(bins)
    trusted = [one for one in nonzero if one.certain] or [max(nonzero, key=lambda one: one.count)]
    limit = 4 * max(max(-one.low, one.high) for one in trusted)
    return [one for one in bins if max(-one.low, one.high) <= limit]


def _trim_upper_tail(bins: Sequence[Bin]) -> Sequence[Bin]:
    """Bound the last bin by the distance within which as many values precede it. That includes any gap before it."""
    *rest, last = bins
    ends_B = np.cumsum([0.0, *(one.count for one in rest)])
    if last.count >= ends_B[-1]:
        return bins
    edges = [edge for one in rest for edge in (one.low, one.high)]
    distance = last.low - float(np.interp(ends_B[-1] - last.count, np.repeat(ends_B, 2)[1:-1], edges))
    width = max(_TAIL_WIDTH * distance, rest[-1].high - rest[-1].low)
    return [*rest, replace(last, high=min(last.high, last.low + width))]


def _drop_stray(bins: Sequence[Bin]) -> list[Bin]:
    """Drop the bins that may be noise and lie far from the others, since they would dominate the variance."""
    ends_B = np.cumsum([one.count for one in bins])
    central = [
        end > 0.2 * ends_B[-1] and end - one.count < 0.8 * ends_B[-1] for one, end in zip(bins, ends_B, strict=True)
    ]
    core = [one for one, inside in zip(bins, central, strict=True) if inside or one.certain]
    mean, spread = compute_moments(core) if core else (0.0, 0.0)
    return [one for one in bins if one in core or not spread or abs((one.low + one.high) / 2 - mean) < 5 * spread]


def _find_cluster(scores_B: Floats) -> tuple[float, slice]:
    """Return the run of bins whose counts, in deviations, exceed 1 by the largest sum, and that sum."""
    sums = np.concatenate([[0.0], np.cumsum(scores_B - 1)])
    stop = int(np.argmax(sums - np.minimum.accumulate(sums)))
    start = int(np.argmin(sums[: stop + 1]))
    return float(sums[stop] - sums[start]), slice(start, stop)
