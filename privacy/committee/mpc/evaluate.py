"""Evaluation of the aggregation rules on shared uploads, block by block in bounded memory.

All four members call the same functions in the same order, with the same public arguments. Every function raises
``Conflict`` or ``Stopped`` on a failure. Output shares are correct once written, but a member must not release them
before its peers have finished too.

Shape suffixes: S shares, N rows, B bit positions, G groups of 64 values, D values, T tensors, K margins.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeAlias

import numpy as np

from ....aggregators.decision import Closest, Middle
from .channel import NUM_MEMBERS
from .chunked_distances import MAX_WIDTH, Chunk, ChunkedDistances, count_chunked_bits, list_chunks
from .circuits import Circuits, count_kept, sum_width
from .distances import DistanceSums, to_integers
from .party import PAIRS, Party
from .planes import GROUP, WORD, Buffer, Words, as_words, count_groups, pack, packed_bytes
from .steps import BLOCKS_IN_FLIGHT, Steps, finish, interleave
from .stored_halves import StoredHalves, count_stored_bits, count_total_bits
from .weighted import add_weighted, count_terms

__all__ = [
    "Section",
    "count_kept",
    "estimate_distance_bytes",
    "estimate_sum_bytes",
    "estimate_weighted_bytes",
    "find_ranges",
    "reveal_distances",
    "sum_kept",
    "sum_weighted",
    "sum_width",
]

# The following sizes determine the messages, so all members must use the same ones.
# Size of one share of all rows of a block, as bit planes and as 64-bit integers.
BLOCK_BYTES: Final = 32 << 20
PROTOCOL_1_BLOCK_BYTES: Final = 10 << 20
INTEGER_BLOCK_BYTES: Final = 4 << 20
# Smaller inputs are not split, because their cost is in the number of messages.
MIN_BLOCK_BYTES: Final = 2 << 20
# Inputs up to this size use shallow circuits, whose extra traffic takes less time than the round trips that they save.
SHALLOW_BYTES: Final = 64 << 10
# From this size on, inputs are converted by ``halves``, which sends less but takes more steps.
MIN_HALVES_BYTES: Final = 1 << 20

_TRANSPOSE_GROUPS: Final = 1024  # stays in the cache, which halves the time of transposing a block

Write: TypeAlias = Callable[[list[memoryview]], object]


@dataclass(frozen=True, slots=True)
class Section:
    """Shared rows of unsigned integers, in the format of ``planes.pack``.

    Attributes:
        width: Bits per value.
        read: Given a row, a byte offset and a size, returns that range of the member's three shares.
        halves: ``reveal_distances`` fills it if the rows are large, and ``sum_weighted`` then sends far less. Either
            all members have one, or none.
    """

    num_values: int
    width: int
    read: Callable[[int, int, int], Sequence[Buffer]]
    halves: StoredHalves | None = None


def sum_kept(party: Party, section: Section, rows: Sequence[int], statistic: Middle | Closest, write: Write) -> None:
    """Sum the values that ``statistic`` keeps in each coordinate. ``Middle(0)`` sums all of ``rows``.

    Args:
        write: Called for each block in order, with the three packed shares of the sums. A sum has
            ``sum_width(section.width, count_kept(statistic, len(rows)))`` bits.
    """
    circuits = Circuits(party.multiply, _is_small(section.num_values, section.width, len(rows)), party.protocol_1)
    max_bytes = PROTOCOL_1_BLOCK_BYTES if party.protocol_1 else BLOCK_BYTES
    if not isinstance(statistic, Middle):  # the comparisons with the median need copies of the rows
        max_bytes = -(-max_bytes // (2 if party.protocol_1 else 3))
    blocks = _split(section, len(rows) * section.width, max_bytes)
    _write_blocks((circuits.sum_kept(_read_block(section, rows, block), statistic) for block in blocks), write)


def sum_weighted(party: Party, section: Section, weights: Sequence[int], write: Write) -> None:
    """Sum the first rows with public weights, as ``weighted.add_weighted`` does. See ``sum_kept`` for ``write``."""
    rows = [row for row, weight in enumerate(weights) if weight]
    halves = section.halves
    if halves is not None and 0 < len(weights) <= halves.num_rows and _prefers_halves(section.width, weights):
        blocks = _split(section, 2 * count_total_bits(section.width, weights), BLOCK_BYTES // 2)
        _write_blocks((halves.add_weighted(party, block, section.width, weights) for block in blocks), write)
        return
    used, one_S = [weights[row] for row in rows], party.share_public(~np.zeros((), WORD))
    num_terms = count_terms(used) + 1
    circuits = Circuits(party.multiply, _is_small(section.num_values, section.width, num_terms))
    blocks = _split(section, (len(rows) + num_terms) * section.width, BLOCK_BYTES)
    _write_blocks((add_weighted(circuits, _read_block(section, rows, block), used, one_S) for block in blocks), write)


def find_ranges(party: Party, section: Section, rows: Sequence[int], rank: int, headroom: int, write: Write) -> None:
    """Find the (rank + 1)-th largest value of each coordinate, and by how much the largest value exceeds it.

    Args:
        write: As in ``sum_kept``. A result has the ``section.width`` bits of the value, then one bit for each
            h = 0 … ``headroom``: whether the largest value exceeds it by more than h.
    """
    if not 0 <= rank < len(rows):
        raise ValueError(f"cannot skip the {rank} largest of {len(rows)} rows")
    circuits = Circuits(party.multiply, shallow=True)
    margins_KBG = pack(np.arange(headroom + 1).repeat(GROUP), section.width).reshape(-1, section.width, 1)
    margins_SKBG = party.share_public(margins_KBG)
    blocks = _split(section, (len(rows) + headroom) * section.width, MIN_BLOCK_BYTES)
    _write_blocks((circuits.find_range(_read_block(section, rows, b), rank, margins_SKBG) for b in blocks), write)


def reveal_distances(
    party: Party, section: Section, rows: Sequence[int], sizes: Sequence[int], shifts: Sequence[int]
) -> Words:
    """Return the N x N weighted squared distances between ``rows``, modulo 2^64. All members learn them.

    Args:
        sizes: Number of values in each tensor.
        shifts: The squared differences in tensor t have the weight 4^shifts[t].
    """
    if sum(sizes) != section.num_values or len(sizes) != len(shifts):
        raise ValueError(f"{len(sizes)} tensors and {len(shifts)} shifts do not cover {section.num_values} values")
    chunks = list_chunks(sizes, shifts, len(rows))
    if not party.protocol_1 and _prefers_chunks(chunks, section.num_values, section.width, len(rows)):
        keep = section.halves if list(rows) == list(range(len(rows))) else None
        return ChunkedDistances(party, len(rows), partial(_read_block, section, rows), keep).reveal(chunks)
    circuits = Circuits(party.multiply, _is_small(section.num_values, section.width, len(rows)))
    sums = DistanceSums(party, len(rows))
    # A site can put anything in the padding of the last group, so the padding is a tensor of weight 0.
    bounds_T = np.cumsum([0, *sizes, -section.num_values % GROUP])
    scales_T = np.array([*((1 << int(shift)) % 2**64 for shift in shifts), 0], WORD)

    def add_block(block: range) -> Steps[None]:
        rows_SND = yield from to_integers(party, circuits, _read_block(section, rows, block))
        rows_SND *= scales_T.repeat(np.diff(bounds_T.clip(block.start * GROUP, block.stop * GROUP)))
        sums.add(rows_SND)

    for _ in interleave(map(add_block, _split(section, len(rows) * 64, INTEGER_BLOCK_BYTES))):
        pass
    return finish(sums.reveal())


def estimate_sum_bytes(num_values: int, width: int, num_rows: int, statistic: Middle | Closest) -> int:
    """Return the bytes that each member sends in ``sum_kept``, without tags and headers."""
    shallow = _is_small(num_values, width, num_rows)
    gates = _count_gates(lambda circuits, rows: circuits.sum_kept(rows, statistic), width, num_rows, shallow)
    return packed_bytes(num_values, gates * len(PAIRS)) // NUM_MEMBERS


def estimate_weighted_bytes(
    num_values: int, width: int, weights: Sequence[int], *, after_distances: bool = False
) -> int:
    """Return the bytes that each member sends in ``sum_weighted``, without tags and headers."""
    chunks = list_chunks([num_values], [0], len(weights))
    if after_distances and _prefers_chunks(chunks, num_values, width, len(weights)) and _prefers_halves(width, weights):
        return packed_bytes(num_values, count_stored_bits(width, weights)) // NUM_MEMBERS
    shallow, one_S = _is_small(num_values, width, count_terms(weights) + 1), np.zeros(1, WORD)
    gates = _count_gates(lambda circuits, x: add_weighted(circuits, x, weights, one_S), width, len(weights), shallow)
    return packed_bytes(num_values, gates * len(PAIRS)) // NUM_MEMBERS


def estimate_distance_bytes(num_values: int, width: int, num_rows: int) -> int:
    """Return the bytes that the busiest member sends in ``reveal_distances``, without tags and headers."""
    chunks = list_chunks([num_values], [0], num_rows)
    if _prefers_chunks(chunks, num_values, width, num_rows):
        return count_chunked_bits(chunks, width, num_rows) // 8 // NUM_MEMBERS
    return _estimate_unchunked_bytes(num_values, width, num_rows)


def _prefers_chunks(chunks: Sequence[Chunk], num_values: int, width: int, num_rows: int) -> bool:
    """Return whether chunks save traffic, and enough of it to pay for their round trips."""
    if width > MAX_WIDTH or num_rows < 2 or num_rows * packed_bytes(num_values, width) < MIN_HALVES_BYTES:
        return False
    num_bytes = count_chunked_bits(chunks, width, num_rows) // 8 // NUM_MEMBERS
    return num_bytes < _estimate_unchunked_bytes(num_values, width, num_rows)


def _prefers_halves(width: int, weights: Sequence[int]) -> bool:
    """Return whether a weighted sum of halves sends less than adders do, which need a gate per bit of each term."""
    return count_stored_bits(width, weights) < (count_terms(weights) - 1) * width * len(PAIRS)


def _estimate_unchunked_bytes(num_values: int, width: int, num_rows: int) -> int:
    shallow = _is_small(num_values, width, num_rows)
    gates = _count_gates(lambda circuits, rows: circuits.add(rows, rows, width + 1), width, num_rows, shallow)
    # Per value, members 2 and 3 each open `width` bits, and every member sends two of the eight joint inputs.
    converted = packed_bytes(num_values, gates * len(PAIRS) + NUM_MEMBERS * num_rows * (width + 2 * 64))
    opened = num_rows * (num_rows - 1) // 2 * (len(PAIRS) + NUM_MEMBERS) * WORD.itemsize
    return (converted + opened) // NUM_MEMBERS


def _count_gates(circuit: Callable[[Circuits, Words], Steps[Words]], width: int, num_rows: int, shallow: bool) -> int:
    """Count the AND gates per coordinate by evaluating the circuit in the clear."""
    num_gates = 0

    def multiply(x: Words, y: Words) -> Steps[Words]:
        nonlocal num_gates
        product = x & y
        num_gates += product.size
        yield
        return product

    finish(circuit(Circuits(multiply, shallow), np.zeros((1, num_rows, width, 1), WORD)))
    return num_gates


def _is_small(num_values: int, width: int, num_rows: int) -> bool:
    return num_rows * packed_bytes(num_values, width) <= SHALLOW_BYTES


def _split(section: Section, words_per_group: int, max_bytes: int) -> list[range]:
    """Split the section's groups into blocks of equal size, which fill every batch of ``BLOCKS_IN_FLIGHT``."""
    num_groups = count_groups(section.num_values)
    size = num_groups * words_per_group * WORD.itemsize
    num_batches = -(-size // (max_bytes * BLOCKS_IN_FLIGHT))
    num_blocks = min(num_batches * BLOCKS_IN_FLIGHT, -(-size // min(MIN_BLOCK_BYTES, max_bytes)), num_groups)
    return [range(num_groups * k // num_blocks, num_groups * (k + 1) // num_blocks) for k in range(num_blocks)]


def _read_block(section: Section, rows: Sequence[int], block: range) -> Words:
    group_bytes = section.width * WORD.itemsize
    rows_SNBG = np.empty((NUM_MEMBERS - 1, len(rows), section.width, len(block)), WORD)
    for index, row in enumerate(rows):
        shares = section.read(row, block.start * group_bytes, len(block) * group_bytes)
        for planes_BG, share in zip(rows_SNBG[:, index], shares, strict=True):
            groups_GB = as_words(share).reshape(len(block), section.width)
            for start in range(0, len(block), _TRANSPOSE_GROUPS):
                planes_BG[:, start : start + _TRANSPOSE_GROUPS] = groups_GB[start : start + _TRANSPOSE_GROUPS].T
    return rows_SNBG


def _write_blocks(blocks: Iterator[Steps[Words]], write: Write) -> None:
    for result_SBG in interleave(blocks):
        write([planes_BG.T.ravel().view(np.uint8).data for planes_BG in result_SBG])
