"""Sums of shared rows with public integer weights, rounded before they leave the shares.

Shape suffixes: S shares, N rows, B bit positions (least significant first), G groups of 64 values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import numpy as np

from .circuits import Circuits, sum_width
from .planes import Words
from .steps import Steps

WEIGHT_BITS: Final = 18
UNIT_WEIGHT: Final = 1 << WEIGHT_BITS


def count_units(weights: Sequence[int]) -> int:
    """Return the number of rows of weight ``UNIT_WEIGHT`` whose sum is at least as wide as the weighted sum."""
    return max(1, -(-sum(weights) // UNIT_WEIGHT))


def count_terms(weights: Sequence[int]) -> int:
    """Return the number of shifted rows that ``add_weighted`` adds."""
    return sum(1 for weight in weights for _ in _list_signed_digits(weight))


def add_weighted(circuits: Circuits, rows_SNBG: Words, weights: Sequence[int]) -> Steps[Words]:
    """Return Σ w_i x_i / ``UNIT_WEIGHT``, rounded to the nearest integer, for signed values x in offset binary.

    The result has the width and the offset of a plain sum of ``count_units(weights)`` rows. The fractional bits are
    not returned: with distinct weights, they could determine each x_i.

    Args:
        weights: One per row, from 0 to ``UNIT_WEIGHT``.
    """
    bits, units = rows_SNBG.shape[2], count_units(weights)
    columns: list[list[Words]] = [[] for _ in range(WEIGHT_BITS + sum_width(bits, units))]
    one_SG = np.repeat(circuits.one_S[:, None], rows_SNBG.shape[3], axis=1)
    constant = ((units * UNIT_WEIGHT - sum(weights)) << bits - 1) + UNIT_WEIGHT // 2
    for row, weight in enumerate(weights):
        for shift, is_negative in _list_signed_digits(weight):
            constant -= is_negative * ((1 << bits) - 1) << shift  # since -x = ~x - (2^B - 1)
            for bit in range(bits):
                plane_SG = rows_SNBG[:, row, bit]
                columns[shift + bit].append(plane_SG ^ one_SG if is_negative else plane_SG.copy())
    del rows_SNBG
    for bit, column in enumerate(columns):
        if constant >> bit & 1:
            column.append(one_SG.copy())
    lowest = next(bit for bit, column in enumerate(columns) if column or bit == WEIGHT_BITS)
    total_SBG = yield from circuits.sum_columns(columns[lowest:], count_terms(weights) + 1)
    return total_SBG[:, WEIGHT_BITS - lowest :]


def _list_signed_digits(weight: int) -> Iterator[tuple[int, bool]]:
    """Yield the position and sign of each non-zero digit in the non-adjacent form, which has the fewest."""
    shift = 0
    while weight:
        if weight & 1:
            is_negative = weight & 3 == 3
            yield shift, is_negative
            weight += is_negative
        weight >>= 1
        shift += 1
