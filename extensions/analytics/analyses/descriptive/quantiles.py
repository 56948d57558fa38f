"""Find exact quartiles of pooled values from summed counts, by narrowing an interval around each order statistic.

Shape suffixes: R records, G groups, S searches, P probes.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Generator, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from ...answer import Integers
from ..method import Floats, Request, Sums
from .noise import Value

LEVELS = {"q1": 0.25, "median": 0.5, "q3": 0.75}
NUM_RANKS = 2 * len(LEVELS)  # a quartile lies between two order statistics
NUM_PARTS = 16
NUM_PROBES = NUM_PARTS + 1
MAX_SEARCH_STEPS = 16  # each step determines 4 of a float's 64 bits
_WIDEST = (-sys.float_info.max, sys.float_info.max)


def count_searches(num_columns: int, num_groups: int) -> int:
    """Return the number of order statistics. Each column has those of the pooled groups, then those of each group."""
    return num_columns * _count_sets(num_groups) * NUM_RANKS


def count_probes(request: Request, num_columns: int, num_groups: int) -> int:
    """Return the number of counts that a request asks for. Raise ``ValueError`` if it is malformed."""
    num_searches = count_searches(num_columns, num_groups)
    lengths = {name: len(values) for name, values in request.inputs.items()}
    if lengths != {"low": num_searches, "high": num_searches, "pooled": num_groups}:
        raise ValueError("the request for quartiles has the wrong inputs")
    if np.greater(request.inputs["low"], request.inputs["high"]).any() or not set(request.inputs["pooled"]) <= {0, 1}:
        raise ValueError("the request for quartiles has an invalid interval or choice of groups")
    return num_searches * NUM_PROBES


def count_up_to_probes(request: Request, columns: Sequence[Sequence[Floats]]) -> Integers:
    """Count a site's values at or below each probe. ``columns`` has the sorted values of each column and group."""
    sets: list[Sequence[Floats]] = []
    for groups in columns:
        pooled = [sorted_R for sorted_R, is_pooled in zip(groups, request.inputs["pooled"], strict=True) if is_pooled]
        sets += [pooled, *([sorted_R] for sorted_R in groups)][: _count_sets(len(groups))]
    counts_SP = np.zeros((len(sets) * NUM_RANKS, NUM_PROBES), np.int64)
    for index, (low, high) in enumerate(zip(request.inputs["low"], request.inputs["high"], strict=True)):
        if low < high:
            probes_P = _list_probes(low, high)
            for sorted_R in sets[index // NUM_RANKS]:
                counts_SP[index] += np.searchsorted(sorted_R, probes_P, side="right")
    return counts_SP.ravel()


def find_quartiles(
    counts: Mapping[str, Floats], is_pooled_G: npt.NDArray[np.bool_], withhold_below: int
) -> Generator[Request, Sums, dict[str, list[dict[str, Value]]]]:
    """Return each column's quartiles for the pooled groups and then for each group, given their numbers of values.

    There is no search among fewer than ``withhold_below`` values.
    """
    num_sets = _count_sets(len(is_pooled_G))
    sizes = [int(size) for counts_G in counts.values() for size in (counts_G @ is_pooled_G, *counts_G)[:num_sets]]
    sizes = [size if size >= withhold_below else 0 for size in sizes]
    ranks = [
        rounded(level * (size - 1))
        for size in sizes
        for level in LEVELS.values()
        for rounded in (math.floor, math.ceil)
    ]
    intervals = [_WIDEST if size else (0.0, 0.0) for size in sizes for _ in range(NUM_RANKS)]
    while any(low < high for low, high in intervals):
        lows, highs = zip(*intervals, strict=True)
        inputs = {"low": lows, "high": highs, "pooled": tuple(map(float, is_pooled_G))}
        counts_SP = (yield Request(stage="quartiles", inputs=inputs)).counts.reshape(-1, NUM_PROBES)
        intervals = [_narrow(*search) for search in zip(lows, highs, counts_SP, ranks, strict=True)]

    neighbours = np.reshape([low for low, _ in intervals], (len(sizes), len(LEVELS), 2)).tolist()
    found = [_interpolate(pairs, size) for pairs, size in zip(neighbours, sizes, strict=True)]
    return {name: found[index * num_sets : (index + 1) * num_sets] for index, name in enumerate(counts)}


def _count_sets(num_groups: int) -> int:
    return 1 if num_groups == 1 else 1 + num_groups


def _interpolate(pairs: list[list[float]], size: int) -> dict[str, Value]:
    """Return the quartiles from the values on both sides of each, by linear interpolation as in pandas and R."""
    return {
        name: Value(low + (high - low) * (level * (size - 1) % 1) if size else None)
        for (name, level), (low, high) in zip(LEVELS.items(), pairs, strict=True)
    }


def _list_probes(low: float, high: float) -> Floats:
    """Return the thresholds at which sites count their values, for a value in [low, high].

    They divide the floats of the interval evenly. Two more enclose its shortest decimal, which ends the search
    early for data with few digits.
    """
    first, last = _to_ordinal(low), _to_ordinal(high)
    ordinals = [first + (last - first) * part // NUM_PARTS for part in range(1, NUM_PARTS)]
    roundings = (float(f"{low / 2 + high / 2:.{digits}e}") for digits in range(17))
    shortest = 0.0 if low <= 0 <= high else next((one for one in roundings if low <= one <= high), low)
    ordinals += [_to_ordinal(shortest), max(first, _to_ordinal(shortest) - 1)]
    return _from_ordinals(np.array(sorted(ordinals), np.int64))


def _narrow(low: float, high: float, counts_P: Integers, rank: int) -> tuple[float, float]:
    """Return the part of the interval that holds the value of this rank."""
    if low == high:
        return low, high
    for probe, count in zip(_list_probes(low, high).tolist(), counts_P.tolist(), strict=True):
        if count > rank:
            return min(low, probe), probe
        low = min(math.nextafter(probe, math.inf), high)
    return low, high


def _to_ordinal(value: float) -> int:
    """Return the position of a float among all floats, with both zeros at 0."""
    magnitude = int(np.float64(abs(value)).view(np.int64))
    return -magnitude if value < 0 else magnitude


def _from_ordinals(ordinals: Integers) -> Floats:
    values: Floats = np.sign(ordinals) * np.abs(ordinals).view(np.float64)
    return values
