"""Column profiles: noisy counts of missing cells, numeric bins and hashed values.

Every cell adds 1 to exactly one counter, whatever it holds. A profile therefore has sensitivity 1, needs no knowledge
of the column, and never fails on a particular record.

Shape suffixes: R records, K counters.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt

from ...core.booleans import BOOLEANS
from .answer import Estimate, Integers, estimate, is_small_count, suppress_estimate
from .cells import find_present
from .cells import to_key as to_key
from .cells import to_number as to_number
from .query import Profile

MISSING = "missing"


def read_numbers(column_R: npt.NDArray[Any]) -> npt.NDArray[np.float64]:
    """Convert a column to float64, with NaN for every cell that is not a number."""
    if column_R.dtype.kind in "biuf":
        return column_R.astype(np.float64)
    return _map_cells(column_R, to_number, math.nan).astype(np.float64)


def find_categories(column_R: npt.NDArray[Any], categories: Sequence[str]) -> Integers:
    """Return the index of each cell's category, or -1 if the cell is missing or matches none.

    A reader turns a column of "yes" and "no" into 1 and 0, so these numbers also match such words.
    """
    indices = {to_key(category): index for index, category in enumerate(categories)}
    truths = {index: to_key(BOOLEANS[key]) for key, index in indices.items() if key in BOOLEANS}
    indices = {key: index for index, key in truths.items() if list(truths.values()).count(key) == 1} | indices
    return _map_cells(column_R, lambda value: indices.get(to_key(value), -1), -1).astype(np.int64)


def find_buckets(column_R: npt.NDArray[Any], num_buckets: int) -> Integers:
    """Return the hash bucket of each cell's category, or -1 if the cell is missing."""

    def hash_cell(value: object) -> int:
        digest = hashlib.sha256(b"foedus/category/" + to_key(value).encode(errors="surrogatepass")).digest()
        return int.from_bytes(digest[:8]) % num_buckets

    return _map_cells(column_R, hash_cell, -1).astype(np.int64)


def encode(question: Profile, column_R: npt.NDArray[Any]) -> Integers:
    """Count the cells, in the order missing, numeric bins, buckets."""
    first_bucket = question.num_fixed
    if question.edges and column_R.dtype.kind in "biuf":  # no cell goes to a bucket, so hashing is unnecessary
        counter_R = np.zeros(len(column_R), np.int64)
    else:
        buckets_R = find_buckets(column_R, question.buckets)
        counter_R = np.where(buckets_R < 0, 0, first_bucket + buckets_R)
    if question.edges:
        numbers_R = read_numbers(column_R)
        bins_R = np.searchsorted(question.edges, numbers_R, side="right")
        counter_R = np.where(np.isnan(numbers_R), counter_R, 1 + bins_R)
    return np.bincount(counter_R, minlength=first_bucket + question.buckets).astype(np.int64)


def decode(question: Profile, counters_K: Integers, deviation: float, withhold_below: int) -> list[Estimate]:
    """Return the counts in the order of ``encode``, with only the k fullest buckets. A noisy count can be negative."""
    ends = ["-inf", *(f"{edge:.14g}" for edge in question.edges), "inf"] if question.edges else []
    labels = [MISSING, *(f"[{low}, {high})" for low, high in pairwise(ends))]
    fullest = np.argsort(-counters_K[question.num_fixed :], kind="stable")[: question.k]
    labels += [f"#{bucket}" for bucket in fullest]
    counts = [*counters_K[: question.num_fixed].tolist(), *counters_K[question.num_fixed + fullest].tolist()]
    return [
        suppress_estimate(label)
        if is_small_count(count, withhold_below)
        else estimate(label, float(count), deviation=deviation)
        for label, count in zip(labels, counts, strict=True)
    ]


def _map_cells(column_R: npt.NDArray[Any], function: Callable[[Any], float], missing: float) -> npt.NDArray[Any]:
    """Apply a function to each cell that has a value, once per distinct cell."""
    if column_R.dtype.kind in "biufmM":
        distinct, index_R = np.unique(column_R, return_inverse=True)
    else:
        seen: dict[tuple[type, str], int] = {}
        cells = (seen.setdefault((type(value), str(value)), len(seen)) for value in column_R)
        index_R = np.fromiter(cells, np.int64, len(column_R))
        distinct = column_R[np.unique(index_R, return_index=True)[1]]
    pairs = zip(distinct, find_present(distinct), strict=True)
    return np.array([function(value) if present else missing for value, present in pairs], np.float64)[index_R]
