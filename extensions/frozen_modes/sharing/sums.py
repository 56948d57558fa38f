"""Reconstruction of weighted sums of secret-shared vectors. Dealers send the shares, and holders add them up.

Shape suffixes: N dealers, H responding holders, G sums, K blocks, L columns of a block, C of a chunk, D values.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np

from ....errors import InvalidUpdate
from ....privacy.secagg.crypto.reed_solomon import locate_errors
from .field import Elements, Integers, P, Stream, add, inner_products, matrix_product, to_integers, uniform
from .packing import Packing, reconstruct_blocks

PART: Final = 1 << 17  # columns that are decoded at a time

# Returns the elements [start, stop) of a holder's response.
ColumnReader: TypeAlias = Callable[[int, int], Elements]


@dataclass(frozen=True, slots=True, eq=False)
class WeightedSums:
    """Exact int64 sums Σ w_i x_i, one per set of weights, and the holders whose responses were wrong."""

    sums_GD: Integers
    faulty: tuple[int, ...]


def sum_shares(shares_NL: Elements, weights_N: Integers) -> Elements:
    """Return a holder's share of the weighted sum, for non-negative integer weights."""
    return np.asarray(matrix_product(weights_N.astype(np.uint64)[None, :], shares_NL)[0])


def make_column_reader(elements: Elements) -> ColumnReader:
    """Return a reader over an in-memory array."""
    return lambda start, stop: elements[start:stop]


def decode_sums(
    packing: Packing,
    length: int,
    bounds: Sequence[int],
    holders: Sequence[int],
    answers: Sequence[ColumnReader],
    stream: Stream,
) -> WeightedSums | None:
    """Decode the sums from the holders' responses. Return None if more than ``packing.max_faulty`` are wrong.

    All sums are decoded jointly, so a holder that is wrong about any of them is identified. Each response is read
    twice, in chunks of ``PART`` columns.

    Args:
        bounds: for each sum, the largest valid magnitude of an entry: Σ w_i times the vectors' norm bound.
        holders: indices of the responding holders.
        answers: for each holder, a reader of its concatenated shares of all sums.
        stream: the decoder's private randomness.

    Raises:
        InvalidUpdate: an entry exceeds its bound, so a summed vector violated the norm bound.
        QuorumNotMet: too few holders answered.
    """
    packing.require_answers(len(holders))
    columns = packing.columns(length)
    mixed_H = np.zeros(len(holders), np.uint64)
    for start, stop in _chunk_ranges(columns * len(bounds)):
        part_HC = np.stack([read(start, stop) for read in answers])
        mixed_H = add(mixed_H, inner_products(part_HC, uniform(stream, 1, stop - start))[:, 0])
    wrong = locate_errors(packing.holder_points(holders), mixed_H.tolist(), packing.degree, packing.max_faulty, P)
    if wrong is None:
        return None
    agreed = [index for index in range(len(holders)) if index not in wrong][: packing.degree + 1]
    sums_GD = np.empty((len(bounds), length), np.int64)
    for group, (sum_D, bound) in enumerate(zip(sums_GD, bounds, strict=True)):
        for start, stop in _chunk_ranges(columns):
            first = group * columns
            part_HC = np.stack([answers[index](first + start, first + stop) for index in agreed])
            values_KC = reconstruct_blocks(packing, [holders[index] for index in agreed], part_HC, packing.degree)
            for block, row_C in enumerate(to_integers(values_KC)):
                into_C = sum_D[block * columns + start : min(block * columns + stop, length)]
                into_C[:] = row_C[: len(into_C)]
                if len(into_C) and max(-int(into_C.min()), int(into_C.max())) > bound:
                    raise InvalidUpdate(f"an entry of the sum exceeds {bound}; an update violates the norm bound")
    return WeightedSums(sums_GD, tuple(holders[index] for index in wrong))


def _chunk_ranges(count: int) -> Iterator[tuple[int, int]]:
    return ((start, min(start + PART, count)) for start in range(0, count, PART))
