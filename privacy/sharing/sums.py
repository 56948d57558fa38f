"""Weighted sums of the dealers' vectors, from the sums of the shares.

Shape suffixes: N dealers, H holders who answered, G sums, K blocks, L columns of a block, A = G·L, D values of one
vector.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np

from ...errors import InvalidUpdate
from .decoding import locate_errors
from .field import Elements, Integers, Stream, add, inner_products, matrix_product, to_integers, uniform
from .packing import Packing, reconstruct_blocks

PART: Final = 1 << 17  # columns that are decoded at a time

# The elements of a holder's answer from one place to before another.
ColumnReader: TypeAlias = Callable[[int, int], Elements]


@dataclass(frozen=True, slots=True, eq=False)
class WeightedSums:
    """Σ w_i x_i, for each of some sets of weights.

    Attributes:
        sums_GD: int64, exact.
        liars: holders whose answers differ from the rest's.
    """

    sums_GD: Integers
    faulty: tuple[int, ...]


def sum_shares(shares_NL: Elements, weights_N: Integers) -> Elements:
    """What a holder answers, L elements: Σ w_i f_i over its shares, for integer weights from 0 on."""
    return np.asarray(matrix_product(weights_N.astype(np.uint64)[None, :], shares_NL)[0])


def make_column_reader(elements: Elements) -> ColumnReader:
    """Reads elements that are in memory."""
    return lambda start, stop: elements[start:stop]


def decode_sums(
    packing: Packing,
    length: int,
    bounds: Sequence[int],
    holders: Sequence[int],
    answers: Sequence[ColumnReader],
    stream: Stream,
) -> WeightedSums | None:
    """The sums of vectors of this length, from the answers of H holders; None if more than E of them are wrong.

    All sums are decoded as one, so that whoever answers falsely about any of them is found. Answers are read twice,
    ``PART`` columns of all after the other.

    Args:
        bounds: for each sum what no entry of one of short vectors exceeds: Σ w_i times their norm bound.
        holders: who answered, by index.
        answers: reads what each answers for every sum, one behind the other.
        stream: private randomness of whoever decodes.

    Raises:
        InvalidUpdate: an entry exceeds it, so that a vector in the sum was not short.
        QuorumNotMet: too few holders answered.
    """
    packing.require_answers(len(holders))
    columns = packing.columns(length)
    mixed_H = np.zeros(len(holders), np.uint64)
    for start, stop in _parts(columns * len(bounds)):
        part_HC = np.stack([read(start, stop) for read in answers])
        mixed_H = add(mixed_H, inner_products(part_HC, uniform(stream, 1, stop - start))[:, 0])
    wrong = locate_errors(packing.holder_points(holders), mixed_H.tolist(), packing.degree, packing.max_faulty)
    if wrong is None:
        return None
    agreed = [place for place in range(len(holders)) if place not in wrong][: packing.degree + 1]
    sums_GD = np.empty((len(bounds), length), np.int64)
    for group, (sum_D, bound) in enumerate(zip(sums_GD, bounds, strict=True)):
        for start, stop in _parts(columns):
            first = group * columns
            part_HC = np.stack([answers[place](first + start, first + stop) for place in agreed])
            values_KC = reconstruct_blocks(packing, [holders[place] for place in agreed], part_HC, packing.degree)
            for block, row_C in enumerate(to_integers(values_KC)):
                into_C = sum_D[block * columns + start : min(block * columns + stop, length)]
                into_C[:] = row_C[: len(into_C)]
                if len(into_C) and max(-int(into_C.min()), int(into_C.max())) > bound:
                    raise InvalidUpdate(f"an entry of the sum exceeds {bound}; an update in it was not short")
    return WeightedSums(sums_GD, tuple(holders[place] for place in wrong))


def _parts(count: int) -> Iterator[tuple[int, int]]:
    return ((start, min(start + PART, count)) for start in range(0, count, PART))
