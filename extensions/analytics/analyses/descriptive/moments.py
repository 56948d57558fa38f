"""Means and standard deviations per group, from exact sums or from bounded sums with noise.

Shape suffixes: R records, C columns, G groups.
"""

from __future__ import annotations

import math
from collections.abc import Generator, Mapping, Sequence

import numpy as np

from .....errors import AnalysisFailed
from ...answer import Integers
from ..method import Floats, Request, Sums
from .noise import MIN_SIGNAL, Value, bound

_MIN_SQUARES = 1e-12  # a smaller sum of squares has lost digits to the encoding's resolution
_MAX_CENTRE = 2.0**24  # larger numbers are summed in a larger unit, so that their squares fit the encoding
_FINE_BITS = 20  # resolution of a record's contribution, below the counter's step


def sum_powers(values_R: Floats, groups_R: Integers, centres_G: Floats) -> Floats:
    """Return the sums of the deviations from each group's centre, and of their squares, in two rows.

    Deviations are in the units of ``_choose_units``.
    """
    with np.errstate(over="ignore", invalid="ignore"):  # the encoding reports a sum that is not finite
        deviations_R = (values_R - centres_G[groups_R]) / _choose_units(centres_G)[groups_R]
        return np.array([np.bincount(groups_R, power_R, len(centres_G)) for power_R in (deviations_R, deviations_R**2)])


def find_moments(
    counts: Mapping[str, Floats], members: Sequence[list[int]]
) -> Generator[Request, Sums, tuple[dict[str, list[dict[str, Value]]], list[str]]]:
    """Return each column's mean and SD for each list of groups in ``members``, and warnings.

    ``counts`` has the number of values of each column and group.
    """
    if not counts:
        return {}, []
    counts_CG = np.array(list(counts.values()))
    centres_CG = _read_reals((yield Request(stage="totals"))).reshape(counts_CG.shape) / np.maximum(counts_CG, 1)
    request = Request(stage="deviations", inputs={"centres": tuple(centres_CG.ravel().tolist())})
    all_powers = _read_reals((yield request)).reshape(len(counts), 2, -1)
    found, warnings = {}, []
    for name, counts_G, centres_G, scaled in zip(counts, counts_CG, centres_CG, all_powers, strict=True):
        units_G = _choose_units(centres_G)
        powers = scaled * np.array([units_G, units_G**2])
        found[name] = [_combine(counts_G[groups], centres_G[groups], powers[:, groups]) for groups in members]
        if powers[1].sum() < _MIN_SQUARES and 0 < np.abs(centres_G).max() < 1e-4:
            warnings.append(f"The values of {name} are too small for an accurate SD. Use a smaller unit.")
    return found, warnings


def _choose_units(centres_G: Floats) -> Floats:
    units_G: Floats = np.maximum(np.abs(centres_G) / _MAX_CENTRE, 1.0)
    return units_G


def _read_reals(sums: Sums) -> Floats:
    if not np.isfinite(sums.reals).all():
        raise AnalysisFailed(
            "a number of the summary is too large to sum",
            hint="use a larger unit, or give the columns a range in the dictionary to find invalid values",
        )
    return sums.reals


def _combine(counts_G: Floats, centres_G: Floats, powers: Floats) -> dict[str, Value]:
    """Return the mean and the sample standard deviation of the union of groups, from their ``sum_powers``."""
    count = float(counts_G.sum())
    if count == 0:
        return {"mean": Value(), "sd": Value()}
    origin = centres_G[counts_G.argmax()]
    shifts_G = centres_G - origin
    total = float((powers[0] + counts_G * shifts_G).sum())
    squares = float((powers[1] + 2 * shifts_G * powers[0] + counts_G * shifts_G**2).sum())
    spread = math.sqrt(max(squares - total**2 / count, 0) / (count - 1)) if count > 1 else None
    return {"mean": Value(float(origin + total / count)), "sd": Value(spread)}


def sum_bounded(
    values_R: Floats, groups_R: Integers, num_groups: int, limits: tuple[float, float], unit: int
) -> Integers:
    """Return each group's sums of u and 2u² - 1 in two rows, where u is a value clipped and scaled to [-1, 1].

    A record changes each sum by at most ``unit``. Sums are exact integers that are rounded once, because rounding each
    record would bias the mean of values that lie close together.
    """
    low, high = limits
    scaled_R = np.clip((np.clip(values_R, low, high) - low) / (high - low) * 2 - 1, -1, 1)
    sums = np.zeros((2, num_groups), np.int64)
    for sums_G, term_R in zip(sums, (scaled_R, 2 * scaled_R**2 - 1), strict=True):
        np.add.at(sums_G, groups_R, np.rint(term_R * (unit << _FINE_BITS)).astype(np.int64))
    return (sums + (1 << (_FINE_BITS - 1))) >> _FINE_BITS


def estimate_moments(count: float, sums: Floats, deviation: float, limits: tuple[float, float]) -> tuple[Value, Value]:
    """Return the mean and the sample standard deviation from noisy ``sum_bounded``, with delta-method intervals.

    ``count`` is the difference of two noisy counts, so its noise has twice the variance.
    """
    if count <= max(1.0, MIN_SIGNAL * deviation * math.sqrt(2)):
        return Value(), Value()
    low, high = limits
    half, error = (high - low) / 2, deviation / count
    first, second = (float(total / count) for total in sums)
    mean = bound(low + half * (first + 1), half * error * math.sqrt(1 + 2 * first**2), low, high)

    gradient = (2 * first, 0.5, math.sqrt(2) * (2 * first**2 - second / 2))
    variance = bound((second + 1) / 2 - first**2, error * math.hypot(*gradient), most=1.0)
    ends = (variance.value, variance.low, variance.high)
    return mean, Value(*(half * math.sqrt((end or 0.0) * count / (count - 1)) for end in ends))
