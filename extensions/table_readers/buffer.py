"""Collect a column's cells compactly, storing repeated cells once.

Shape suffixes: R rows, D distinct cells.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from .grid import MEMORY_POOL, STORED_NUMBER, Indices, Mask, Strings, too_large
from .strings import find_distinct, get_offsets, view_bytes

JUDGED_CELLS = 10_000
_GROWTH, _MAX_SPARE_ITEMS = 32, 1 << 25
_MAX_COLUMN_BYTES = (1 << 31) - 1  # Arrow's offsets have 32 bits


@dataclass(frozen=True, slots=True)
class RawColumn:
    """The cells of a column. ``codes_R`` indexes ``text_D``; it is None if few cells repeat, so that D equals R."""

    text_D: Strings
    codes_R: Indices | None = None

    def to_strings(self) -> Strings:
        """Return each row's cell as it is shown, without the mark of a stored number."""
        text_D = pc.ascii_ltrim(self.text_D, STORED_NUMBER)
        return text_D if self.codes_R is None else text_D.take(self.codes_R)


class _StringBuffer:
    """A growing array of strings. Cells are copied as they arrive, so that the next block reuses their memory."""

    def __init__(self) -> None:
        self.length = 0
        self._data, self._offsets = np.zeros(0, np.uint8), np.zeros(1, np.int32)

    def extend(self, cells: Strings) -> None:
        data, offsets = np.frombuffer(view_bytes(cells), np.uint8), get_offsets(cells)
        first, start = self.length + 1, int(self._offsets[self.length])
        if start + len(data) > _MAX_COLUMN_BYTES:
            raise too_large("2 GiB of text in one column")
        self._data = reserve(self._data, start, len(data))
        self._offsets = reserve(self._offsets, first, len(cells))
        self._data[start : start + len(data)] = data
        np.add(offsets[1:], np.int32(start - int(offsets[0])), out=self._offsets[first : first + len(cells)])
        self.length += len(cells)

    def finish(self) -> Strings:
        offsets = self._offsets[: self.length + 1]
        buffers = [None, pa.py_buffer(offsets), pa.py_buffer(self._data[: offsets[-1]])]
        return pa.Array.from_buffers(pa.string(), self.length, buffers)


def reserve(array: npt.NDArray[Any], num_used: int, num_more: int) -> npt.NDArray[Any]:
    """Return an array with room for more items. Spare room takes no physical memory until it is written."""
    if (num := num_used + num_more) <= len(array):
        return array
    spare = max(num // 2, min(num * _GROWTH, _MAX_SPARE_ITEMS)) if num_used > 1 else 0  # most files have one block
    larger = np.empty(num + spare, array.dtype)
    larger[:num_used] = array[:num_used]
    return larger


class ColumnBuffer:
    """A growing column. It stores each block's distinct cells, unless the first cells show that few cells repeat."""

    def __init__(self) -> None:
        self._text = _StringBuffer()
        self._blocks: list[tuple[int, Indices]] = []  # where a block's distinct cells start, and its codes
        self._encodes: bool | None = None

    def inspect(self, cells: Strings) -> None:
        """Decide from the first cells whether to encode. Call this for each block in order, before ``encode``."""
        if self._encodes is None and len(cells):
            self._encodes = (
                len(cells) < JUDGED_CELLS
                or 2 * len(pc.unique(cells[:JUDGED_CELLS], memory_pool=MEMORY_POOL)) <= JUDGED_CELLS
            )

    def encode(self, cells: Strings) -> RawColumn:
        """Return the cells of a block in the form that ``append`` takes. Several threads may call this at once."""
        if not self._encodes or not len(cells):
            return RawColumn(cells)
        text_D, codes_R = find_distinct(cells)
        return RawColumn(text_D, codes_R.astype(np.min_scalar_type(len(text_D))))

    def append(self, block: RawColumn) -> None:
        """Add an encoded block."""
        if block.codes_R is not None:
            self._blocks.append((self._text.length, block.codes_R))
        self._text.extend(block.text_D)

    def finish(self, keep_R: Mask | None = None) -> RawColumn:
        """Return the column, or its marked rows."""
        text, self._text = self._text.finish(), _StringBuffer()
        if not self._blocks:
            if keep_R is None:
                return RawColumn(text)
            num = int(keep_R.sum())
            return RawColumn(text[:num] if keep_R[:num].all() else text.filter(keep_R))
        text_D, merged = find_distinct(text)
        merged = merged.astype(np.min_scalar_type(len(text_D)))
        codes_R = np.concatenate([merged[start:].take(codes, mode="clip") for start, codes in self._blocks])
        if keep_R is None:
            return RawColumn(text_D, codes_R)
        codes_R, used_D = codes_R[keep_R], np.zeros(len(text_D), np.bool_)
        used_D[codes_R] = True
        return RawColumn(text_D.filter(used_D), (np.cumsum(used_D) - 1).astype(codes_R.dtype)[codes_R])


def collect_column(chunks: Strings, keep_R: Mask | None = None) -> RawColumn:
    """Return the cells of a chunked array, or its marked rows."""
    buffer = ColumnBuffer()
    for chunk in chunks.chunks:
        for start in range(0, len(chunk), 1 << 16):
            cells = chunk[start : start + (1 << 16)]
            buffer.inspect(cells)
            buffer.append(buffer.encode(cells))
    return buffer.finish(keep_R)
