"""The division of a table into training and held-out rows.

Adding or removing a record changes one of the two sets by that record, and no plan can influence the division. The
ledger's separate budgets for the two sets rely on both. Shape suffixes: R rows.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from ....client_sdk.data.held_out.keys import SplitDigest, mix_keys
from ....client_sdk.data.people.contents import number_repeats
from ....columns.cells import read_numbers
from ...analytics.profile import find_buckets
from ..recipe import HELD_OUT_SHARE

Mask = npt.NDArray[np.bool_]

_BUCKETS = 1 << 48


def split_rows(keys: Sequence[npt.NDArray[Any]]) -> tuple[Mask, SplitDigest]:
    """Mark about a fifth of the rows as held out by a hash of their ``keys``, and return a digest of those rows.

    Equal rows are numbered, so that they do not all end in the same set.
    """
    hashes_R = np.zeros(len(keys[0]), np.uint64)
    for column_R in keys:
        hashes_R = mix_keys(hashes_R + _hash_cells(column_R))
    hashes_R = mix_keys(hashes_R + number_repeats(hashes_R) + np.uint64(1))
    held_out_R = hashes_R < np.uint64(HELD_OUT_SHARE * 2**64)
    digest = hashlib.sha256(np.sort(hashes_R[held_out_R]).astype("<u8").tobytes()).hexdigest()
    return held_out_R, SplitDigest.of(digest, hashes_R[~held_out_R], hashes_R[held_out_R])


def _hash_cells(column_R: npt.NDArray[Any]) -> npt.NDArray[np.uint64]:
    """Hash a number by its bits, also if it is written as text, so that a column's type makes no difference."""
    numbers_R = read_numbers(column_R) + 0.0  # -0.0 becomes 0.0
    hashes_R, other_R = numbers_R.view(np.uint64), np.isnan(numbers_R)
    hashes_R[other_R] = (find_buckets(column_R[other_R], _BUCKETS) + 2).astype(np.uint64)
    return hashes_R
