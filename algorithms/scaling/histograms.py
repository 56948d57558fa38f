"""Histograms from which a column's centre and scale follow, without a range and in one round.

A value is counted at three resolutions of its logarithm. The coarse histogram covers all magnitudes. The finer ones
wrap around, like the digits of a mantissa, so they serve wherever the values turn out to lie. The values 0 and 1 have
bins of their own. A *cell* is a bin of the finest resolution, numbered without wrapping.

Shape suffixes: R rows, F columns, H bins of all histograms, B bins of one, C cells.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True, slots=True)
class _Histogram:
    """A histogram's position in a column's vector, the cells per bin, and what a value adds to its bin."""

    start: int
    size: int
    width: int
    weight: float

    def read(self, counts_H: Floats) -> Floats:
        return counts_H[..., self.start : self.start + self.size] / self.weight


_NUM_POWERS, LOWEST_POWER = 48, -20  # of 4, from 1e-12 to 2e16
# Flags need little precision. Their low weight leaves more of a record's norm to its other columns.
FLAGS = _Histogram(0, 2, 1, 0.4)
COARSE = _Histogram(2, 2 * _NUM_POWERS, 465, 0.7)  # positive values, then negative ones
MIDDLE = _Histogram(98, 60, 31, 0.55)  # bins of 10%
FINE = _Histogram(158, 124, 1, 0.45)  # bins of 0.3%
NUM_BINS = FINE.start + FINE.size

_CERTAIN, _SIGNIFICANT, _PROBABLE, _LIKELY, _PLAUSIBLE = 6.5, 5.0, 3.5, 3.0, 1.5  # in deviations of the noise
_TAIL = 0.01  # the least count of a bin, relative to the fullest one
_LEAST_MODE, _MOSTLY_ZERO = 0.025, 0.75  # shares of a column
_SINGLE = 0.6  # the share of a coarse bin's outliers from which they are one value; half as much for a usual code
_USUAL_CODES = np.outer([7, 8, 9], (10.0 ** np.arange(2, 10) - 1) / 9).ravel()  # for missing values: 77, 888, 9999
_REACH = 4.5  # the scales that hold 99% of the values; Standardize would flatten a small mode that lies further out
_STRAY = 30.0  # times the median distance from a common value
_OUTLYING = 2.5  # the least distance of an outlier from the outer quintiles, in multiples of their range


class Estimate(NamedTuple):
    """A column's statistics, estimated from noisy histograms. The scale is 0 if the noise hides it.

    Attributes:
        low, high: The 10% and 99% quantiles. Zeros count only if most values are 0, since they have no unit.
        noise: The deviation of the noise in a fine bin, relative to the whole column.
    """

    centre: float = 0.0
    scale: float = 0.0
    low: float = 0.0
    high: float = 0.0
    noise: float = 0.0


def encode_rows(values_RF: Floats) -> Floats:
    """Return the mean histograms of some rows, with shape (F, H). Values that are not finite count nowhere."""
    counts_FH = np.zeros((values_RF.shape[1], NUM_BINS))
    is_zero_RF = np.abs(values_RF) < 4.0**LOWEST_POWER
    is_one_RF = values_RF == 1
    counts_FH[:, 0] = FLAGS.weight * is_zero_RF.sum(axis=0)
    counts_FH[:, 1] = FLAGS.weight * is_one_RF.sum(axis=0)
    rows, columns = np.nonzero(np.isfinite(values_RF) & ~is_zero_RF & ~is_one_RF)
    values = values_RF[rows, columns]
    cells = _find_cells(values)
    coarse = cells // COARSE.width + _NUM_POWERS * (values < 0)
    np.add.at(counts_FH, (columns, COARSE.start + coarse), COARSE.weight)
    for finer in (MIDDLE, FINE):
        np.add.at(counts_FH, (columns, finer.start + cells // finer.width % finer.size), finer.weight)
    return counts_FH / max(1, len(values_RF))


def _find_cells(values: Floats) -> Integers:
    powers = np.minimum(np.log2(np.abs(values)) / 2 - LOWEST_POWER, _NUM_POWERS - 1)
    return np.asarray((powers + 0.5) * COARSE.width, np.int64)


def estimate_columns(counts_FH: Floats) -> tuple[Floats, Floats]:
    """Return each column's centre and scale from noisy histograms. Both are 0 if the noise hides the column."""
    centres_F, scales_F, *_ = np.array(list_estimates(counts_FH)).T
    return centres_F, scales_F


def list_estimates(counts_FH: Floats) -> list[Estimate]:
    """Return each column's estimate from noisy histograms."""
    # Nearly all coarse bins are empty. They show the noise that is left after any rule, whatever a site claims.
    noise = COARSE.weight * float(np.quantile(np.abs(COARSE.read(counts_FH)), 0.8)) / 1.28
    return [_estimate_column(counts_H, max(noise, 1e-9)) for counts_H in counts_FH]


def _estimate_column(counts_H: Floats, noise: float) -> Estimate:
    flags_B = FLAGS.read(counts_H)
    flags_B = np.where(flags_B > _LIKELY * noise / FLAGS.weight, flags_B, 0.0)
    coarse_B = COARSE.read(counts_H)
    bins = np.flatnonzero(_select_magnitudes(coarse_B * COARSE.weight / noise, has_flags=bool(flags_B.any())))
    cells_C = ((bins % _NUM_POWERS * COARSE.width)[:, None] + np.arange(COARSE.width)).ravel()
    signs_C = np.repeat(np.where(bins < _NUM_POWERS, 1.0, -1.0), COARSE.width)
    middle_C, fine_C = (one.read(counts_H)[cells_C // one.width % one.size] for one in (MIDDLE, FINE))
    shapes_BC = middle_C.reshape(-1, COARSE.width).clip(noise, coarse_B[bins, None])
    shapes_BC /= shapes_BC.sum(axis=1, keepdims=True)
    shares_C = (shapes_BC * coarse_B[bins, None]).ravel()
    for coarser, finer in ((COARSE, MIDDLE), (MIDDLE, FINE)):
        shares_C = _refine(cells_C // finer.width, shares_C, finer.read(counts_H), noise / finer.weight, coarser.width)
    # Beside a narrow mode, the finer bins may not confirm a wide or distant one.
    lost_B = coarse_B[bins] - shares_C.reshape(-1, COARSE.width).sum(axis=1)
    lost_B *= (lost_B > _PROBABLE * noise / COARSE.weight) & (lost_B > coarse_B[bins] / 3)
    shares_C = shares_C + (shapes_BC * lost_B[:, None]).ravel()
    values_C = signs_C * 4.0 ** ((cells_C + 0.5) / COARSE.width - 0.5 + LOWEST_POWER)
    values_C = np.concatenate([[0.0, 1.0], values_C])
    shares_C = np.concatenate([flags_B, shares_C])
    total = float(shares_C.sum())
    if not total:
        return Estimate()
    peaks_C = np.minimum(middle_C, fine_C) * (1 + np.isin(cells_C, _find_cells(_USUAL_CODES)))
    least = max(_SIGNIFICANT * noise / COARSE.weight, _LEAST_MODE * total)
    limit = partial(_limit_outliers, values_C, np.concatenate([flags_B, peaks_C]), least)
    if shares_C.max() < 0.5 * total:
        limited_C, kept_C = limit(shares_C)
        centre = float(np.average(limited_C, weights=kept_C))
        reach = float(_find_quantiles(np.abs(limited_C - centre), kept_C, [0.99])[0])
        scale = max(_measure_distance(limited_C, kept_C, centre), reach / _REACH)
    else:
        centre, scale = _summarise_around_mode(values_C, shares_C, limit)
    powers_B = 4.0 ** (np.arange(_NUM_POWERS) + LOWEST_POWER)
    unplaced_B = coarse_B * (coarse_B > _PROBABLE * noise / COARSE.weight)
    unplaced_B[bins] = 0
    all_values_C, likely_C = np.concatenate([values_C, powers_B, -powers_B]), np.concatenate([shares_C, unplaced_B])
    likely_C[0] *= shares_C[0] > _MOSTLY_ZERO * total
    low, high = _find_quantiles(all_values_C, likely_C, [0.1, 0.99]).tolist()
    return Estimate(centre, scale, low, high, noise / FINE.weight / total)


def _select_magnitudes(scores_B: Floats, *, has_flags: bool) -> Mask:
    """Return the coarse bins that hold values. A false one could be far off, so it must border on a certain one."""
    below_B, above_B = np.roll(scores_B, 1), np.roll(scores_B, -1)
    pairs_B = (scores_B + np.maximum(below_B, above_B)) / np.sqrt(2)
    evidence_B = np.max([scores_B, pairs_B, (below_B + scores_B + above_B) / np.sqrt(3)], axis=0)
    needed_B = np.full(len(scores_B), _CERTAIN)
    if has_flags:
        needed_B[-LOWEST_POWER : 2 - LOWEST_POWER] = _LIKELY  # small counts border on 0 and 1
    else:
        needed_B[evidence_B.argmax()] = _SIGNIFICANT  # the values must be somewhere
    is_plausible_B = scores_B > max(_PLAUSIBLE, _TAIL * scores_B.max())
    is_kept_B: Mask = is_plausible_B & (evidence_B > needed_B)
    is_firm_B = is_kept_B.copy()
    while True:
        # A bin that may be noise is kept, but does not vouch for its own neighbours.
        is_firm_B |= is_kept_B & (scores_B > _LIKELY)
        borders_B = np.roll(is_firm_B, 1) | np.roll(is_firm_B, -1)
        is_mirrored_B = np.roll(is_firm_B, _NUM_POWERS) & (scores_B > _LIKELY)
        is_new_B = is_plausible_B & (borders_B | is_mirrored_B) & ~is_kept_B
        if not is_new_B.any():
            return is_kept_B
        is_kept_B |= is_new_B


def _refine(bins_C: Integers, shares_C: Floats, counts_B: Floats, noise: float, width: int) -> Floats:
    """Redistribute the shares within each ``width`` cells by a finer histogram, as far as it confirms them."""
    total = shares_C.sum()
    if not total:
        return shares_C
    size = len(counts_B)
    first = int(_find_quantiles(bins_C.astype(np.float64), shares_C, [0.5])[0]) - size // 2
    is_inside_C = (bins_C >= first) & (bins_C < first + size)
    places = bins_C[is_inside_C] - first
    before_B = np.bincount(places, shares_C[is_inside_C], size)
    if before_B.sum() < 0.7 * total:
        return shares_C
    counts_B = np.roll(counts_B, -first) * (before_B > 0)
    after_B = np.maximum(counts_B, 0) * _select_cluster(counts_B / noise)
    refined_C = np.zeros_like(shares_C)
    refined_C[is_inside_C] = shares_C[is_inside_C] * (after_B / np.maximum(before_B, 1e-100))[places]

    def cap(finer_C: Floats) -> Floats:
        """Neither noise nor values that have wrapped around may add to what the coarser histogram has found."""
        most_B, found_B = (one.reshape(-1, width).sum(axis=1) for one in (shares_C, finer_C))
        return np.asarray(finer_C * np.repeat(np.minimum(1, most_B / np.maximum(found_B, 1e-100)), width))

    refined_C = cap(refined_C)
    confirmed = refined_C.sum() / total
    if confirmed > 0.6 and np.ptp(np.flatnonzero(after_B > 0.25 * after_B.max())) < size // 6:
        return cap(np.where(is_inside_C, refined_C / confirmed, shares_C))
    # The noise hides the tails of a wide column, and a median loses the values in which the sites differ.
    return cap(refined_C + np.where(is_inside_C, 1 - confirmed, 1) * shares_C)


def _select_cluster(scores_B: Floats) -> Mask:
    """Return the significant bins, and the run of bins with the most significant sum."""
    sums = np.concatenate([[0.0], np.cumsum(scores_B)])
    starts, stops = np.triu_indices(len(sums), 1)
    significance = (sums[stops] - sums[starts]) / np.sqrt(stops - starts)
    best = significance.argmax()
    is_kept_B: Mask = scores_B > _LIKELY
    if significance[best] > _LIKELY:
        margin = (stops[best] - starts[best]) // 4  # the best run leaves out the tails
        is_kept_B[max(0, starts[best] - margin) : stops[best] + margin] = True
    return is_kept_B


def _summarise_around_mode(
    values_C: Floats, shares_C: Floats, limit: Callable[[Floats], tuple[Floats, Floats]]
) -> tuple[float, float]:
    """Return the mean of a column whose values are mostly equal, and the typical distance of the others.

    The standard deviation would make the others huge, and a rare flag would use up its record's clip norm.
    """
    mode = shares_C.argmax()
    others_C = np.where(np.arange(len(shares_C)) == mode, 0.0, shares_C)
    common = float(values_C[mode])
    if not others_C.any():
        return common, max(1.0, 0.003 * abs(common))
    distances_C = np.abs(values_C - common)
    others_C *= distances_C <= _STRAY * _find_quantiles(distances_C, others_C, [0.5])[0]
    values_C, others_C = limit(others_C)
    centre = float(np.average([common, *values_C], weights=[shares_C[mode], *others_C]))
    return centre, _measure_distance(values_C, others_C, common) or 1.0


def _measure_distance(values_C: Floats, shares_C: Floats, origin: float) -> float:
    return float(np.sqrt(np.average((values_C - origin) ** 2, weights=shares_C)))


def _limit_outliers(values_C: Floats, peaks_C: Floats, least: float, shares_C: Floats) -> tuple[Floats, Floats]:
    """Return the values and shares that count. Many outliers on one side are a mode, but a single value is not.

    Args:
        peaks_C: The most that a single value in each cell can hold, doubled for a usual code.
        least: The least share of a mode.
    """
    low, high = _find_quantiles(values_C, shares_C, [0.2, 0.8])
    limits = np.array([low, high]) + _OUTLYING * (high - low) * np.array([-1, 1])
    bins_C = (np.arange(len(values_C)) - FLAGS.size) // COARSE.width + 1  # the flags come first
    for side, is_far_C in enumerate([values_C < limits[0], values_C > limits[1]]):
        if (far_C := shares_C * is_far_C).sum() < least:
            continue
        in_bin_C = np.bincount(bins_C, far_C)[bins_C]
        codes_C = far_C * np.isin(bins_C, bins_C[(far_C > 0) & (peaks_C > _SINGLE * in_bin_C)])
        shares_C, far_C = shares_C - codes_C * (in_bin_C > least), far_C - codes_C
        if far_C.sum() >= least / 2:
            limits[side] = 2 * _find_quantiles(values_C, far_C, [0.5])[0] - limits[side]
    limited_C = values_C.clip(*limits)
    return limited_C, shares_C * (np.abs(values_C - limited_C) <= np.ptp(limits))


def _find_quantiles(values_C: Floats, shares_C: Floats, levels: list[float]) -> Floats:
    order_C = np.argsort(values_C)
    cumulative_C = np.cumsum(shares_C[order_C])
    return np.asarray(values_C[order_C[np.searchsorted(cumulative_C, np.array(levels) * cumulative_C[-1])]])
