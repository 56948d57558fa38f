"""Vectorised operations on Arrow strings. Tests on their bytes are several times faster than regular expressions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from .grid import MEMORY_POOL, Indices, Mask, Strings

_SLICE_CELLS = 1 << 16
_FEW_CELLS = 16  # fewer are read faster one by one than by an Arrow kernel
_SPARSE = 16  # fewer than one cell in this many are selected faster by index
_MAX_SEARCHED_BYTES = 8  # searching for more, one at a time, is slower than looking up each byte of the text


def get_offsets(cells: Strings) -> Indices:
    """Return where each cell starts in the array's buffer, followed by the end of the last."""
    if not len(cells):
        return np.zeros(1, np.int32)
    return np.frombuffer(cells.buffers()[1], np.int32, len(cells) + 1, 4 * cells.offset)


def view_bytes(cells: Strings) -> memoryview:
    """Return the UTF-8 bytes of all cells, joined, without copying them."""
    offsets = get_offsets(cells)
    return memoryview(b"" if offsets[0] == offsets[-1] else cells.buffers()[2])[offsets[0] : offsets[-1]]


def get_bytes(cells: Strings) -> bytes:
    """Return a copy of ``view_bytes``."""
    return bytes(view_bytes(cells))


def find_distinct(cells: Strings) -> tuple[Strings, Indices]:
    """Return the distinct cells in order of appearance, and each cell's index among them."""
    data = view_bytes(cells)
    width = len(data) // max(len(cells), 1)
    if width in (1, 2, 4, 8) and (np.diff(get_offsets(cells)) == width).all():  # integers hash much faster than text
        encoded = pc.dictionary_encode(pa.array(np.frombuffer(data, f"u{width}")), memory_pool=MEMORY_POOL)
        offsets = np.arange(len(encoded.dictionary) + 1, dtype=np.int32) * np.int32(width)
        buffers = [None, pa.py_buffer(offsets), encoded.dictionary.buffers()[1]]
        distinct = pa.Array.from_buffers(pa.string(), len(encoded.dictionary), buffers)
    else:
        encoded = pc.dictionary_encode(cells, memory_pool=MEMORY_POOL)
        distinct = encoded.dictionary
    return distinct, encoded.indices.to_numpy()


def find_filled(cells: Strings) -> Mask:
    """Mark the cells that are not empty."""
    offsets = get_offsets(cells)
    return np.asarray(offsets[1:] > offsets[:-1])


def list_slices(cells: Strings) -> list[slice]:
    """Divide cells into parts whose temporary copies fit the processor's cache and reuse the same memory."""
    return [slice(start, start + _SLICE_CELLS) for start in range(0, len(cells), _SLICE_CELLS)]


def find_substrings(cells: Strings, *substrings: str) -> set[str]:
    """Return those of the substrings that occur in the joined cells."""
    found: set[str] = set()
    for part in list_slices(cells):
        data = np.frombuffer(view_bytes(cells[part]), np.uint8)
        smallest = data.min(initial=255)
        for one in set(substrings) - found:
            encoded = one.encode()
            # A search for one byte is much faster than one for several.
            if encoded[0] >= smallest and encoded[0] in data and (len(encoded) == 1 or encoded in data.tobytes()):
                found.add(one)
    return found


def _find_span(data: npt.NDArray[np.uint8]) -> range:
    """Return the range from the smallest to the largest byte."""
    return range(int(data.min()), int(data.max()) + 1) if len(data) else range(0)


def get_edge_bytes(cells: Strings, index: int) -> npt.NDArray[np.uint8]:
    """Return each cell's byte at an index, which counts from the end if negative; 0 if the cell is too short."""
    edges = np.zeros(len(cells), np.uint8)
    for part in list_slices(cells):
        offsets = get_offsets(cells[part])
        if offsets[0] == offsets[-1]:
            continue
        data, lengths = np.frombuffer(cells.buffers()[2], np.uint8), np.diff(offsets)
        if (width := int(lengths[0])) > max(index, -index - 1) and (lengths == width).all():  # as in most IDs
            edges[part] = data[offsets[0] + index % width : offsets[-1] : width]
        else:
            positions = np.add(offsets[1:] if index < 0 else offsets[:-1], index, dtype=np.intp)
            data.take(positions, out=edges[part], mode="clip")
            edges[part] *= lengths > max(index, -index - 1)
    return edges


def find_other_bytes(cells: Strings, allowed: bytes) -> Mask:
    """Mark the cells that have a byte which is not in ``allowed``."""
    found, table = np.zeros(len(cells), np.bool_), _make_table(allowed)
    for part in list_slices(cells):
        data = np.frombuffer(view_bytes(cells[part]), np.uint8)
        others = [byte for byte in _find_span(data) if table[byte]]
        if len(others) <= _MAX_SEARCHED_BYTES and not any(byte in data for byte in others):
            continue
        offsets, filled = get_offsets(cells[part]), find_filled(cells[part])
        starts = (offsets[:-1] if filled.all() else offsets[:-1][filled]) - offsets[0]
        if b"\0" not in data.take(starts, mode="clip").tobytes().translate(table):
            found[part] = filled
        elif b"\1" in (marks := data.tobytes().translate(table)):
            marked = np.frombuffer(marks, np.bool_)
            if np.count_nonzero(marked) * _SPARSE < len(starts):
                found[part][np.searchsorted(offsets, np.flatnonzero(marked) + offsets[0], "right") - 1] = True
            else:
                found[part][filled] = np.logical_or.reduceat(marked, starts)
    return found


@cache
def _make_table(allowed: bytes) -> bytes:
    return bytes(byte not in allowed for byte in range(256))


def find_matches(cells: Strings, pattern: str) -> Mask:
    """Mark the cells that match an RE2 pattern."""
    return to_mask(pc.match_substring_regex(cells, pattern))


def find_among(cells: Strings, values: Iterable[str]) -> Mask:
    """Mark the cells that equal one of the values."""
    return to_mask(pc.is_in(cells, pa.array(list(values), pa.string())))


def to_mask(booleans: Strings) -> Mask:
    """Convert Arrow booleans without nulls to NumPy."""
    return np.array(booleans.to_numpy(zero_copy_only=False), np.bool_)


def select(cells: Strings, mask: Mask) -> Strings:
    """Return the marked cells, like ``cells.filter``, whose conversion of a NumPy mask is slow."""
    if (num := np.count_nonzero(mask)) in (0, len(mask)):
        return cells if num else cells[:0]
    if num * _SPARSE < len(mask):
        return pc.take(cells, np.flatnonzero(mask), memory_pool=MEMORY_POOL)
    if np.array_equal(mask, find_filled(cells)) and not cells.null_count:  # dropping empty cells moves no text
        offsets = get_offsets(cells)[np.append(mask, True)]
        return pa.Array.from_buffers(pa.string(), len(offsets) - 1, [None, pa.py_buffer(offsets), cells.buffers()[2]])
    bits = pa.py_buffer(np.packbits(mask, bitorder="little"))
    return pc.filter(cells, pa.Array.from_buffers(pa.bool_(), len(mask), [None, bits]), memory_pool=MEMORY_POOL)


def list_cells(cells: Strings, indices: Indices) -> list[str]:
    """Return the cells at these indices as Python strings."""
    if len(indices) < _FEW_CELLS:
        return [cells[index].as_py() for index in indices.tolist()]
    return list(pc.take(cells, indices, memory_pool=MEMORY_POOL).to_pylist())


def rewrite(cells: Strings, mask: Mask, function: Callable[[str], str]) -> Strings:
    """Replace the marked cells by the function's result, calling it once for each distinct cell."""
    if not mask.any():
        return cells
    marked = cells.filter(mask).dictionary_encode()
    results = pa.array([function(cell) for cell in marked.dictionary.to_pylist()], pa.string())
    return pc.replace_with_mask(cells, pa.array(mask), results.take(marked.indices))
