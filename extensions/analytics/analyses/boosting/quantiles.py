"""Find bin edges near the pooled quantiles, from summed counts.

Each value is rounded to float32, as in XGBoost, and mapped to a 32-bit key of the same order. The search starts with
all keys and splits the fullest intervals into 16 parts per step, so it needs no range and suits any distribution.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping

import numpy as np
import numpy.typing as npt

from ...answer import Integers
from ..method import Floats, Request, Sums
from .inputs import read_integers

KEY_BITS = 32
STEP_BITS = 4
NUM_PARTS = 1 << STEP_BITS
MAX_SEARCH_STEPS = KEY_BITS // STEP_BITS
INTERVALS_PER_BIN = 8  # an interval with less than this fraction of a bin is not split further
MAX_FLOAT32 = float(np.finfo(np.float32).max)
_SIGN = 1 << (KEY_BITS - 1)


def to_keys(values: Floats) -> Integers:
    """Return integers in the order of the values' float32 roundings. The key of NaN has no meaning."""
    bits = np.clip(values, -MAX_FLOAT32, MAX_FLOAT32).astype(np.float32).view(np.uint32).astype(np.int64)
    return np.where(bits < _SIGN, _SIGN + bits, 2 * _SIGN - bits)


def from_keys(keys: Integers) -> Floats:
    """Return the float32 value of each key. Keys beyond the finite numbers give the largest one."""
    magnitudes = np.minimum(np.abs(keys - _SIGN), np.float32(MAX_FLOAT32).view(np.uint32))
    return np.sign(keys - _SIGN) * magnitudes.astype(np.uint32).view(np.float32).astype(np.float64)


def read_intervals(request: Request, max_intervals: list[int]) -> tuple[int, list[Integers]]:
    """Return the number of low bits that a requested interval spans, and each predictor's intervals' lowest keys."""
    bits = int(read_integers(request, "bits", STEP_BITS, KEY_BITS, 1)[0])
    sizes = read_integers(request, "sizes", 0, max(max_intervals), len(max_intervals))
    if (sizes > max_intervals).any() or not sizes.any():
        raise ValueError("the request has no intervals, or more than a predictor has bins")
    starts = read_integers(request, "starts", 0, (1 << KEY_BITS) - (1 << bits), int(sizes.sum()))
    return bits, np.split(starts, np.cumsum(sizes)[:-1])


def count_parts(values: Floats, starts: Integers, bits: int) -> Integers:
    """Return the number of values in each part of each interval."""
    sorted_keys = np.sort(to_keys(values[~np.isnan(values)]).astype(np.uint32))
    bounds = starts[:, None] + (np.arange(NUM_PARTS + 1) << (bits - STEP_BITS))
    return np.diff(np.searchsorted(sorted_keys, bounds)).ravel()


def search_edges(
    max_bins: Mapping[int, int], num_predictors: int, min_records: int
) -> Generator[Request, Sums, dict[int, Integers]]:
    """Return the keys of the bin edges of each predictor in ``max_bins``. A bin includes its lower edge."""
    # Each row is an interval that holds records: its lowest key, its highest key and its count.
    intervals = {index: np.zeros((0, 3), np.int64) for index in max_bins}
    starts = {index: np.zeros(1, np.int64) for index in max_bins}
    for bits in range(KEY_BITS, 0, -STEP_BITS):
        sizes = [len(starts.get(index, ())) for index in range(num_predictors)]
        if not any(sizes):
            break
        inputs = {"bits": [bits], "sizes": sizes, "starts": np.concatenate(list(starts.values())).tolist()}
        sums = yield Request.model_validate({"stage": "quantiles", "inputs": inputs})
        counts, width = np.split(sums.counts, np.cumsum(sizes)[:-1] * NUM_PARTS), 1 << (bits - STEP_BITS)
        for index, limit in max_bins.items():
            lows = (starts[index][:, None] + width * np.arange(NUM_PARTS)).ravel()
            parts = np.column_stack([lows, lows + width - 1, counts[index]])[counts[index] > 0]
            kept = intervals[index][~np.isin(intervals[index][:, 0], starts[index])]
            intervals[index] = np.concatenate([kept, parts])
            least = max(min_records, 2, intervals[index][:, 2].sum() / (INTERVALS_PER_BIN * limit))
            fullest = parts[np.argsort(-parts[:, 2], kind="stable")[:limit]]
            starts[index] = fullest[fullest[:, 2] >= least, 0]
    return {index: _place_edges(intervals[index], limit) for index, limit in max_bins.items()}


def choose_cuts(counts: Integers, max_bins: int) -> npt.NDArray[np.intp]:
    """Return the indices at which to cut a series of counts into at most ``max_bins`` bins of about equal size."""
    if np.count_nonzero(counts) <= max_bins:
        return np.flatnonzero(counts)[1:]
    # A frequent value, such as zero, takes one bin and leaves the others to the remaining values.
    descending = np.sort(counts)[::-1][:max_bins]
    remaining = counts.sum() - np.cumsum(descending) + descending
    weights = np.minimum(counts, (remaining / (max_bins - np.arange(max_bins))).min())
    bins = np.floor((np.cumsum(weights) - weights / 2) / weights.sum() * max_bins)
    return np.flatnonzero(np.diff(np.minimum(bins, max_bins - 1))) + 1


def _place_edges(intervals: Integers, max_bins: int) -> Integers:
    """Put each edge in the middle of a gap between intervals, so that rounding does not move a value across it."""
    lows, highs, counts = intervals[np.argsort(intervals[:, 0])].T
    cuts = choose_cuts(counts, max_bins)
    middles = to_keys((from_keys(highs[cuts - 1]) + from_keys(lows[cuts])) / 2)
    return np.asarray(np.maximum(middles, highs[cuts - 1] + 1), np.int64)
