"""Histograms of scores from which the ROC AUC of several sites follows after they are added.

No fixed bins suit all models: early in training the scores lie within 1e-4 of each other, and later they saturate. The
exact form is therefore a dyadic count-min sketch (Cormode and Muthukrishnan 2005). Its first level is a histogram. Each
further level divides every bin into 16 and hashes the parts into three rows of counters. The reader descends only into
bins that hold enough of both classes to affect the AUC. Noise would drown a sketch, so the noisy form has few bins.

Scores are log-odds. Shape suffixes: N examples, 2 the negative and the positive class, B bins, R rows, W counters in a
row, F parts of a bin.
"""

from __future__ import annotations

import math
from typing import cast

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]
Integers = npt.NDArray[np.int64]
Booleans = npt.NDArray[np.bool_]

# Narrow around 0, where a weakly trained model's scores lie, and reaching down to risks of 0.1%.
COARSE_EDGES = (
    -7.0,
    -6.0,
    -5.2,
    -4.5,
    -3.9,
    -3.3,
    -2.7,
    -2.1,
    -1.5,
    -1.0,
    -0.5,
    -0.2,
    0.0,
    0.2,
    0.5,
    1.0,
    1.6,
    2.5,
    4.0,
)
NUM_COARSE_BINS = len(COARSE_EDGES) + 1

_LEVELS, _ROWS, _PART_BITS = 6, 3, 4
NUM_SKETCH_ROWS = 1 + _LEVELS * _ROWS
_RANGE = 4.0  # of asinh(asinh(score)), which covers scores up to 3e11
_NEGLIGIBLE = 4e-6  # share of the pairs in one bin; all such bins together move the AUC by at most half its root


def compute_exact_auc(scores_N: Floats, positive_N: Booleans) -> float:
    """Return the exact ROC AUC of one site's scores, or NaN if a class is absent."""
    if len(scores_N) < 2:  # private evaluation asks for each example
        return math.nan
    distinct, bins_N = np.unique(scores_N, return_inverse=True)
    return compute_binned_auc(_count(bins_N, positive_N, len(distinct)).astype(np.float64))


def compute_binned_auc(counts_2B: Floats) -> float:
    """Return the ROC AUC of a histogram, in which a pair within one bin counts half, or NaN if a class is absent."""
    negatives, positives = counts_2B.sum(axis=1).tolist()
    if negatives <= 0 or positives <= 0:
        return math.nan
    return min(max(0.5 + _sum_order(counts_2B) / float(negatives * positives), 0.0), 1.0)


def count_coarse(scores_N: Floats, positive_N: Booleans) -> Integers:
    """Return the histogram over ``COARSE_EDGES``, [2, B]."""
    return _count(np.searchsorted(COARSE_EDGES, scores_N), positive_N, NUM_COARSE_BINS)


def measure_ties(counts_2B: Floats) -> float:
    """Return the share of a histogram's pairs that lie within one bin, or NaN if a class is absent."""
    negatives, positives = counts_2B.sum(axis=1).tolist()
    return float(counts_2B[0] @ counts_2B[1] / (negatives * positives)) if min(negatives, positives) > 0 else math.nan


def build_sketch(scores_N: Floats, positive_N: Booleans, width: int) -> Integers:
    """Return the sketch, [2, NUM_SKETCH_ROWS, W]."""
    num_keys = width << (_LEVELS * _PART_BITS)
    places_N = np.arcsinh(np.arcsinh(scores_N)) / (2 * _RANGE) + 0.5
    keys_N = np.clip(places_N * num_keys, 0, num_keys - 1).astype(np.int64)
    slots = [keys_N >> (_LEVELS * _PART_BITS)]
    for level in range(_LEVELS):
        bins_N = keys_N >> ((_LEVELS - 1 - level) * _PART_BITS)
        slots += [_hash(bins_N, row, width) for row in _list_rows(level)]
    return np.stack([_count(slots_N, positive_N, width) for slots_N in slots], axis=1)


def list_sketch_edges(width: int) -> Floats:
    """Return the lowest score of each bin in a sketch's first row."""
    return np.sinh(np.sinh((np.arange(width) / width - 0.5) * 2 * _RANGE))


def compute_sketch_auc(sketch_2RW: Floats, tolerance: float = 0.0) -> float:
    """Return the ROC AUC of a sum of sketches, or NaN if a class is absent. An error of ``tolerance`` saves time."""
    counts_2B, width = sketch_2RW[:, 0], sketch_2RW.shape[2]
    pairs = counts_2B[0].sum() * counts_2B[1].sum()
    if pairs <= 0:
        return math.nan
    order, bins_B = _sum_order(counts_2B), np.arange(width)
    for level in range(_LEVELS):
        if counts_2B[0] @ counts_2B[1] <= 2 * tolerance * pairs:
            break
        mixed_B = counts_2B[0] * counts_2B[1] > _NEGLIGIBLE * pairs
        parts_BF = (bins_B[mixed_B, None] << _PART_BITS) + np.arange(1 << _PART_BITS)
        rows = _list_rows(level)
        slots_RBF = np.stack([_hash(parts_BF, row, width) for row in rows])
        parts_2BF = _divide(counts_2B[:, mixed_B], slots_RBF, sketch_2RW[:, rows])
        order += _sum_order(parts_2BF)
        counts_2B, bins_B = parts_2BF.reshape(2, -1), parts_BF.reshape(-1)
    return min(max(float(0.5 + order / pairs), 0.0), 1.0)


def _divide(counts_2B: Floats, slots_RBF: Integers, rows_2RW: Floats) -> Floats:
    """Distribute the count of each bin over its parts, [2, B, F]."""
    found_2BF = np.min([rows_2RW[:, row, slots_BF] for row, slots_BF in enumerate(slots_RBF)], axis=0)
    found_2BF = np.minimum(found_2BF, counts_2B[..., None])
    # Collisions only add to a counter. Subtract the one amount from all parts that leaves the bin's count.
    descending_2BF = -np.sort(-found_2BF, axis=-1)
    excess_2BF = (np.cumsum(descending_2BF, axis=-1) - counts_2B[..., None]) / np.arange(1, found_2BF.shape[-1] + 1)
    return cast("Floats", np.maximum(found_2BF - excess_2BF.max(axis=-1, keepdims=True), 0.0))


def _sum_order(counts_2B: Floats) -> float:
    """Return half the difference between the pairs that the last axis orders correctly and those that it reverses."""
    negatives_B, positives_B = counts_2B
    below_B = np.cumsum(negatives_B, axis=-1) - negatives_B / 2
    return float(np.sum(positives_B * (below_B - negatives_B.sum(axis=-1, keepdims=True) / 2)))


def _count(bins_N: npt.NDArray[np.integer], positive_N: Booleans, num_bins: int) -> Integers:
    return np.bincount(bins_N + num_bins * positive_N, minlength=2 * num_bins).reshape(2, num_bins)


def _list_rows(level: int) -> list[int]:
    return [1 + level * _ROWS + row for row in range(_ROWS)]


def _hash(bins_N: Integers, row: int, width: int) -> Integers:
    """Map bins to counters with the finaliser of SplitMix64. All sites must use the same function."""
    words_N = bins_N.astype(np.uint64) + np.uint64(row << 40)
    words_N = (words_N ^ (words_N >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    words_N = (words_N ^ (words_N >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return ((words_N ^ (words_N >> np.uint64(31))) % np.uint64(width)).astype(np.int64)
