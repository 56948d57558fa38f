"""Histograms and top-k categories: one counter per bin, and a last one for all other values.

A ``question`` is one statistic of a federated analytics query. ``deviation`` is the DP noise's σ per counter.
Shape suffixes: R records, K counters.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from ...columns.cells import match_categories
from .answer import TWO_SIDED_95_PERCENT, Estimate, Integers, estimate, is_small_count, suppress_estimate
from .query import Histogram, Top

OTHER = "other"


def encode(question: Histogram | Top, values_R: npt.NDArray[np.float64] | Sequence[str]) -> Integers:
    """Count the records in each bin. The last counter holds those that are in no bin."""
    if isinstance(question, Top):
        bins_R = match_categories(question.categories, values_R)
        return np.bincount(bins_R, minlength=len(question.categories) + 1).astype(np.int64)
    edges_K, numbers_R = np.array(question.edges), np.asarray(values_R, np.float64)
    bins_R = np.searchsorted(edges_K, numbers_R, side="right") - 1
    bins_R[numbers_R == edges_K[-1]] = len(edges_K) - 2
    bins_R[bins_R < 0] = len(edges_K) - 1
    return np.bincount(bins_R, minlength=len(edges_K)).astype(np.int64)


def labels(question: Histogram | Top) -> tuple[str, ...]:
    """Return the label of each counter."""
    if isinstance(question, Top):
        return (*question.categories, OTHER)
    edges = [
        f"{edge:g}" if math.isclose(float(f"{edge:g}"), edge, rel_tol=1e-14) else f"{edge:.14g}"
        for edge in question.edges
    ]
    ends = [")"] * (len(edges) - 2) + ["]"]
    bins = zip(edges, edges[1:], ends, strict=False)
    return (*(f"[{low}, {high}{end}" for low, high, end in bins), OTHER)


def num_records(counters_K: Integers) -> float:
    """Return the number of records counted."""
    return float(counters_K.sum())


def decode(question: Histogram | Top, counters_K: Integers, deviation: float, withhold_below: int) -> list[Estimate]:
    """Return the histogram's bins in order, or the top k categories by descending count.

    Non-empty bins below ``withhold_below`` are suppressed. The next smallest bins are suppressed too, until the hidden
    total reaches that threshold; otherwise it could be recovered by subtraction. A hidden total that cannot be told
    from zero because of noise needs no such protection.
    """
    names, order = labels(question), np.argsort(-counters_K, kind="stable").tolist()
    if isinstance(question, Top):
        order = [index for index in order if index < len(question.categories)][: question.k]
    shown = [index for index in order if counters_K[index] >= max(withhold_below, 1)]
    while shown and is_small_count(rest := num_records(counters_K) - num_records(counters_K[shown]), withhold_below):
        if rest <= TWO_SIDED_95_PERCENT * deviation:
            break
        shown.pop()

    def decode_bin(index: int) -> Estimate:
        if index in hidden:
            return suppress_estimate(names[index])
        return estimate(names[index], float(counters_K[index]), deviation=deviation, least=0.0)

    if isinstance(question, Top):
        hidden: set[int] = set()
        return [decode_bin(index) for index in shown]
    hidden = set(np.flatnonzero(counters_K > 0).tolist()) - set(shown)
    return [decode_bin(index) for index in range(len(names))]


def decode_unmatched(
    counters_K: Integers, shown: Sequence[Estimate], deviation: float, withhold_below: int
) -> Estimate:
    """Return how many records matched no category.

    The count is withheld if it is small, or if subtracting it and the ``shown`` categories from the total would reveal
    a small count. A count that cannot be told from zero is always shown.
    """
    count = float(counters_K[-1])
    rest = num_records(counters_K) - count - sum(one.value or 0.0 for one in shown)
    if count > TWO_SIDED_95_PERCENT * deviation and (
        is_small_count(count, withhold_below) or is_small_count(rest, withhold_below)
    ):
        return suppress_estimate(OTHER)
    return estimate(OTHER, count, deviation=deviation, least=0.0)
