"""The halves from the computation of distances, kept so that a weighted sum needs no second conversion.

Shape suffixes: S shares, N rows, B and W bit positions, G groups of 64 values.
"""

from __future__ import annotations

import math
import os
from bisect import bisect_right
from collections.abc import Sequence
from typing import BinaryIO, NamedTuple

import numpy as np

from ....errors import Corrupt
from .circuits import DEEP, Circuits, Shape, sum_width
from .halves import HALVES, add_by_digits
from .keystream import read_keystream
from .party import BITS, PAIRS, JointInput, Party
from .planes import GROUP, WORD, Words, as_words, planes_to_words
from .steps import Steps
from .weighted import UNIT_WEIGHT, WEIGHT_BITS, count_units


class _Record(NamedTuple):
    """The halves of the values from ``start`` to ``stop``, in whole groups."""

    start: int
    stop: int
    offset: int
    shape: tuple[int, ...]


class StoredHalves:
    """One member's halves of a section, in a file.

    Two members' files would give away every update, so the file is encrypted with a key that is only in memory.

    Args:
        file: Seekable, and open for reading and writing. Several sections can share it, each with its own key.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file, self._key = file, os.urandom(32)
        self._records: list[_Record] = []

    @property
    def num_rows(self) -> int:
        """The number of rows, or 0 if nothing has been stored."""
        return self._records[0].shape[0] if self._records else 0

    def add(self, start: int, stop: int, half_NWG: Words) -> None:
        """Store the groups that hold the values from ``start`` to ``stop``. Call it in any order, before reading."""
        record = _Record(start, stop, self._file.seek(0, os.SEEK_END), half_NWG.shape)
        encrypted_NWG = read_keystream(self._key, record.offset, half_NWG.nbytes).reshape(record.shape)
        encrypted_NWG ^= half_NWG
        self._file.write(encrypted_NWG.data)
        self._records.insert(bisect_right(self._records, record), record)

    def add_weighted(
        self, party: Party, groups: range, bits: int, weights: Sequence[int], shape: Shape = DEEP
    ) -> Steps[Words]:
        """Return the result of ``weighted.add_weighted`` for these groups of rows that have ``bits`` bits.

        Each pair of members sums its half locally. The two sums are joint inputs of one adder.
        """
        width, units = count_total_bits(bits, weights), count_units(weights)
        constant = ((units * UNIT_WEIGHT - sum(weights)) << bits - 1) + UNIT_WEIGHT // 2
        # Members 2 and 3 know r of x = s - r.
        factors, constant = (weights, constant) if party.position < 2 else ([-weight for weight in weights], 0)
        num_skipped = count_zero_bits(weights)
        own_BG = self._sum_locally(groups, factors, constant, width)[num_skipped:]
        steps = add_by_digits(party, own_BG) if shape.wide_inputs else _add_by_bits(party, own_BG, shape)
        del own_BG
        total_SBG = yield from steps
        return total_SBG[:, WEIGHT_BITS - num_skipped :]

    def _sum_locally(self, groups: range, factors: Sequence[int], constant: int, width: int) -> Words:
        sums_BG = np.zeros((width, len(groups)), WORD)
        first = bisect_right(self._records, groups.start * GROUP, key=lambda record: record.stop)
        for record in self._records[first:]:
            if (at := record.start // GROUP - groups.start) >= len(groups):
                break
            values = np.full((GROUP, record.shape[-1]), constant, WORD)
            for row, factor in enumerate(factors):
                if factor:
                    row_values = planes_to_words(self._read_row(record, row, width))
                    row_values *= np.uint64(factor % 2**64)
                    values += row_values
            # The first and the last group may also hold the values of other records.
            values[: record.start % GROUP, 0] = values[(record.stop - 1) % GROUP + 1 :, -1] = 0
            planes_BG = planes_to_words(values)[:width, max(0, -at) : len(groups) - at]
            sums_BG[:, max(0, at) : at + record.shape[-1]] ^= planes_BG
        return sums_BG

    def _read_row(self, record: _Record, row: int, width: int) -> Words:
        """Return the lowest ``width`` planes of a row."""
        _, num_planes, num_groups = record.shape
        plane_bytes = num_groups * WORD.itemsize
        offset, size = record.offset + row * num_planes * plane_bytes, width * plane_bytes
        self._file.seek(offset)
        if len(encrypted := self._file.read(size)) != size:
            raise Corrupt("the committee member's temporary file was truncated during the job")
        planes = read_keystream(self._key, offset, size)
        planes ^= as_words(encrypted)
        return planes.reshape(width, num_groups)


def _add_by_bits(party: Party, own_BG: Words, shape: Shape) -> Steps[Words]:
    """Return the result of ``add_by_digits`` with less traffic."""
    terms_SNBG = np.zeros((len(party.shares), len(HALVES), *own_BG.shape), WORD)
    inputs = [JointInput(*pair, party.by_share(terms_SNBG[:, row]), own_BG.view) for row, pair in enumerate(HALVES)]
    steps = party.add_inputs(inputs, BITS)
    del inputs, own_BG
    yield from steps
    return (yield from Circuits.of(party, shape).sum_rows(terms_SNBG, terms_SNBG.shape[2]))


def count_total_bits(bits: int, weights: Sequence[int]) -> int:
    """Return the width of a weighted sum before it is rounded."""
    return WEIGHT_BITS + sum_width(bits, count_units(weights))


def count_zero_bits(weights: Sequence[int]) -> int:
    """Return the number of low bits that are zero in every weight. No carry can come from those bits of the sums."""
    return math.gcd(UNIT_WEIGHT, *weights).bit_length() - 1


def count_stored_bits(bits: int, weights: Sequence[int], num_skipped: int) -> int:
    """Return the bits per value that all members send in ``StoredHalves.add_weighted``."""
    return (count_total_bits(bits, weights) - num_skipped) * (len(HALVES) + len(PAIRS))
