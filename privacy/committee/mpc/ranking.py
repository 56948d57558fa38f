"""Order statistics in few steps: compare all pairs of rows at once, and count the rows that precede each.

Shape suffixes: S shares, N rows, P pairs of rows i < j, M parts of the other rows, C counts, R wanted ranks, B bit
positions, G groups of 64 values.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import numpy as np

from .planes import WORD, Words
from .steps import Steps

Multiply: TypeAlias = Callable[[Words, Words], Steps[Words]]


def find_ranks(multiply: Multiply, swapped_SPG: Words, num_rows: int, one_S: Words) -> Steps[Words]:
    """Return each row's rank as a one-hot vector, S x N x C x G. Equal values keep the order of their rows.

    Args:
        swapped_SPG: For each pair, whether row j is less than row i.
        one_S: This member's shares of a word whose bits are all set.
    """
    num_shares, _, num_groups = swapped_SPG.shape
    i_P, j_P = np.triu_indices(num_rows, 1)
    precedes_SNMG = np.empty((num_shares, num_rows, num_rows - 1, num_groups), WORD)
    precedes_SNMG[:, i_P, j_P - 1] = swapped_SPG
    precedes_SNMG[:, j_P, i_P] = swapped_SPG ^ one_S[:, None, None]
    counts_SNMCG = np.stack([precedes_SNMG ^ one_S[:, None, None, None], precedes_SNMG], axis=3)
    while counts_SNMCG.shape[2] > 1:
        counts_SNMCG = yield from _add_counts(multiply, counts_SNMCG)
    return counts_SNMCG[:, :, 0, :num_rows]


def select_rows(multiply: Multiply, rows_SNBG: Words, chosen_SNRG: Words) -> Steps[Words]:
    """Return, for each wanted rank, the one row whose bit is set, as S x R x B x G."""
    terms_SNRBG = yield from multiply(rows_SNBG[:, :, None], chosen_SNRG[:, :, :, None])
    selected_SRBG: Words = np.bitwise_xor.reduce(terms_SNRBG, axis=1)
    return selected_SRBG


def select_pair(multiply: Multiply, table_SNNBG: Words, chosen_SNRG: Words) -> Steps[Words]:
    """Return the entry (i, j) as S x B x G, where row i has the first of two wanted ranks, and row j the second."""
    num_shares, num_rows, _, _, num_groups = table_SNNBG.shape
    joined_SNBG = table_SNNBG.reshape(num_shares, num_rows, -1, num_groups)
    first = yield from select_rows(multiply, joined_SNBG, chosen_SNRG[:, :, :1])
    both = yield from select_rows(multiply, first.reshape(num_shares, num_rows, -1, num_groups), chosen_SNRG[:, :, 1:])
    return both[:, 0]


def _add_counts(multiply: Multiply, counts_SNMCG: Words) -> Steps[Words]:
    """Add the one-hot counts in pairs, which is a convolution."""
    num_shares, num_rows, num_parts, size, num_groups = counts_SNMCG.shape
    half = num_parts // 2
    products = yield from multiply(counts_SNMCG[:, :, :half, :, None], counts_SNMCG[:, :, half : 2 * half, None])
    sums_SNMCG = np.zeros((num_shares, num_rows, num_parts - half, 2 * size - 1, num_groups), WORD)
    for count in range(size):
        sums_SNMCG[:, :, :half, count : count + size] ^= products[:, :, :, count]
    sums_SNMCG[:, :, half:, :size] = counts_SNMCG[:, :, 2 * half :]
    return sums_SNMCG
