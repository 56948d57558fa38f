"""Quantiles from a dyadic tree of counts, which halves the value range down to 2^h leaves.

A prefix count then sums at most h noisy counters instead of up to 2^h.

``question`` is the queried statistic, h its ``height``, and ``deviation`` the DP noise's σ per counter.
Shape suffixes: R records, K counters, level by level from the root.
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from .answer import TWO_SIDED_95_PERCENT, Estimate, Integers, suppress_estimate
from .query import Quantile


def encode(question: Quantile, values_R: npt.NDArray[np.float64]) -> Integers:
    """Clip a site's values to the range, and return the count at every node."""
    leaves = 2**question.height
    clipped_R = np.clip(values_R, question.low, question.high)
    position_R = np.floor((clipped_R - question.low) / (question.high - question.low) * leaves)
    leaf_R = np.minimum(position_R, leaves - 1).astype(np.int64)
    level = np.bincount(leaf_R, minlength=leaves).astype(np.int64)
    levels = [level]
    while len(level) > 1:
        level = level.reshape(-1, 2).sum(axis=1)
        levels.append(level)
    return np.concatenate(levels[::-1])


def num_records(counters_K: Integers) -> float:
    """Return the number of records counted."""
    return float(counters_K[0])


def decode(question: Quantile, counters_K: Integers, deviation: float, withhold_below: int) -> list[Estimate]:
    """Estimate each quantile q as the midpoint of the leaf that holds the ⌈qn⌉-th smallest value.

    Without noise, the error is at most half a leaf. A quantile with fewer than ``withhold_below`` records on one side
    could identify a record, and is suppressed.
    """
    num, width = num_records(counters_K), (question.high - question.low) / 2**question.height
    margin = TWO_SIDED_95_PERCENT * deviation * math.sqrt(question.height + 1)
    estimates = []
    for level in question.at:
        label = f"quantile {level:g}"
        if min(level, 1 - level) * num < max(withhold_below, 1):
            estimates.append(suppress_estimate(label))
            continue
        rank = round(level * num, 6)  # 0.07 * 100 is slightly above 7 in floating point
        first, leaf, last = (_find_leaf(question.height, counters_K, rank + off) for off in (-margin, 0.0, margin))
        low, high = question.low + first * width, question.low + (last + 1) * width
        estimates.append(Estimate(label, question.low + (leaf + 0.5) * width, low, high))
    return estimates


def _find_leaf(height: int, counters_K: Integers, rank: float) -> int:
    """Return the first leaf at which the cumulative count reaches ``rank``."""
    node, first = 0, (1 << height) - 1
    for _ in range(height):
        left = 2 * node + 1
        if counters_K[left] >= rank:
            node = left
        else:
            rank -= float(counters_K[left])
            node = left + 1
    return node - first
