"""Column profiles: noisy counts of missing cells, numeric bins and hashed values.

Every cell adds 1 to exactly one counter, whatever it holds. A profile therefore has sensitivity 1, needs no knowledge
of the column, and never fails on a particular record.

Shape suffixes: R records, K counters.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from itertools import pairwise
from typing import Any

import numpy as np
import numpy.typing as npt

from ...columns.cells import find_categories as find_categories
from ...columns.cells import map_cells, read_numbers, to_code
from ...columns.cells import to_key as to_key
from ...columns.cells import to_number as to_number
from .answer import Estimate, Integers, estimate, is_small_count, suppress_estimate
from .query import Profile

MISSING = "missing"


def find_buckets(column_R: npt.NDArray[Any], num_buckets: int, key: Callable[[object], str] = to_code) -> Integers:
    """Return the hash bucket of each cell's category, or -1 if the cell is missing."""

    def hash_cell(value: object) -> int:
        digest = hashlib.sha256(b"foedus/category/" + key(value).encode(errors="surrogatepass")).digest()
        return int.from_bytes(digest[:8]) % num_buckets

    return map_cells(column_R, hash_cell, -1).astype(np.int64)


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
