"""Operations on Arrow strings.

Some search the cells' joined bytes, because they run on every column. For a million numbers, that takes 0.2 to 2 ms,
and Arrow's ``match_substring`` or ``ascii_ltrim`` 8 to 11 ms.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from .grid import Indices, Mask, Strings


def get_offsets(cells: Strings) -> Indices:
    """Return where each cell starts in the array's buffer, followed by the end of the last."""
    if not len(cells):
        return np.zeros(1, np.int32)
    return np.frombuffer(cells.buffers()[1], np.int32, len(cells) + 1, 4 * cells.offset)


def join_bytes(cells: Strings) -> bytes:
    """Return the UTF-8 bytes of all cells."""
    start, end = get_offsets(cells)[[0, -1]]
    return bytes(cells.buffers()[2][start:end]) if end > start else b""


def get_last_bytes(cells: Strings, distance: int = 1) -> npt.NDArray[np.uint8]:
    """Return each cell's byte at this distance from its end, or 0 if the cell is too short."""
    offsets = get_offsets(cells)
    if offsets[0] == offsets[-1]:
        return np.zeros(len(cells), np.uint8)
    positions = offsets[1:] - distance
    return np.frombuffer(cells.buffers()[2], np.uint8).take(positions, mode="clip") * (positions >= offsets[:-1])


def find_substrings(cells: Strings, *substrings: str) -> set[str]:
    """Return those of the substrings that occur in the joined cells."""
    data = join_bytes(cells)
    # A search for one byte is much faster than one for several.
    return {one for one in substrings if one.encode()[0] in data and one.encode() in data}


def find_other_characters(cells: Strings, allowed: str) -> Mask:
    """Mark the cells that have a character which is not among these ASCII characters."""
    if not join_bytes(cells).translate(None, allowed.encode()):
        return np.zeros(len(cells), np.bool_)
    return find_filled(pc.ascii_ltrim(cells, allowed))


def find_filled(cells: Strings) -> Mask:
    """Mark the cells that are not empty."""
    offsets = get_offsets(cells)
    return offsets[1:] > offsets[:-1]


def find_final_digits(cells: Strings) -> Mask:
    """Mark the cells that end in a digit."""
    last = get_last_bytes(cells)
    return (last >= ord("0")) & (last <= ord("9"))


def find_matches(cells: Strings, pattern: str) -> Mask:
    """Mark the cells that match an RE2 pattern."""
    return to_mask(pc.match_substring_regex(cells, pattern))


def find_among(cells: Strings, values: Iterable[str]) -> Mask:
    """Mark the cells that equal one of the values."""
    return to_mask(pc.is_in(cells, pa.array(list(values), pa.string())))


def to_mask(booleans: Strings) -> Mask:
    """Convert Arrow booleans without nulls to NumPy."""
    return np.array(booleans.to_numpy(zero_copy_only=False), np.bool_)


def rewrite(cells: Strings, mask: Mask, function: Callable[[str], str]) -> Strings:
    """Replace the marked cells by the function's result, calling it once for each distinct cell."""
    if not mask.any():
        return cells
    marked = cells.filter(mask).dictionary_encode()
    results = pa.array([function(cell) for cell in marked.dictionary.to_pylist()], pa.string())
    return pc.replace_with_mask(cells, pa.array(mask), results.take(marked.indices))
