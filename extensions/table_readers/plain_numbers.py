"""Convert the plain numbers of a text file while it is read, so that their text is neither stored nor searched.

A plain number, such as ``-1.5`` or ``2e-05``, has one value if the decimal mark is a point. All other cells, and a
sample of the plain ones, keep their text and are converted as usual. Unless that confirms numbers with a decimal point,
the file is read again with all its text. So this module decides no type, decimal mark or refusal.

Shape suffixes: R rows, D distinct cells.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from .buffer import JUDGED_CELLS, ColumnBuffer, RawColumn, reserve
from .columns import EXACT_DIGITS, Column
from .grid import MEMORY_POOL, Floats, Indices, Mask, Strings
from .strings import find_filled, find_substrings, get_edge_bytes, get_offsets, select, view_bytes

_HAS_TEXT = np.inf  # stands for a cell that keeps its text
_NO_CELLS = pa.array([], pa.string(), memory_pool=MEMORY_POOL)
_SAMPLE_CELLS = 200  # the first cells keep their text, and show the type and the decimal mark
_PROBE_CELLS = 32
_MIN_DISTINCT_SHARE = 0.25  # with more repetition, a dictionary is smaller and as fast
_MAX_WORDS = 8  # spellings of missing values; a column with more is probably text


class TextNeeded(Exception):
    """The text of plain numbers may matter, so the file must be read again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReducedColumn(RawColumn):
    """A column whose inherited fields hold only the cells that kept their text.

    Attributes:
        values_R: The plain numbers, with NaN for empty cells and an infinity for those that kept their text.
        has_point: Whether a plain number may have had a decimal point.
    """

    values_R: Floats
    has_point: bool = False

    def find_text(self) -> Mask:
        """Mark the rows that kept their text."""
        return np.isinf(self.values_R)


class NumberBuffer(ColumnBuffer):
    """A growing column that becomes a ``ReducedColumn`` if its first cells are many different plain numbers."""

    def __init__(self) -> None:
        super().__init__()
        self._reduces: bool | None = None
        self._first: Strings | None = None
        self._values, self._length = np.zeros(0), 0
        self._has_words = self._has_point = False

    def inspect(self, cells: Strings) -> None:
        if self._reduces is None and len(cells):
            self._reduces = len(cells) > _SAMPLE_CELLS and self._is_worthwhile(cells[:JUDGED_CELLS])
            self._first = cells if self._reduces else None
            super().inspect(cells[:1] if self._reduces else cells)  # the cells that keep their text repeat

    def encode(self, cells: Strings) -> RawColumn:
        if not self._reduces:
            return super().encode(cells)
        values = self._convert(cells)
        if cells is self._first:
            values[:_SAMPLE_CELLS], self._first = _HAS_TEXT, None
        if not self._has_point and find_substrings(cells, "."):
            self._has_point = True
        if not (has_text := np.isinf(values)).any():
            return ReducedColumn(_NO_CELLS, values_R=values)
        rest = super().encode(select(cells, has_text))
        return ReducedColumn(rest.text_D, rest.codes_R, values_R=values)

    def append(self, block: RawColumn) -> None:
        if len(block.text_D):
            super().append(block)
        if isinstance(block, ReducedColumn):
            start, self._length = self._length, self._length + len(block.values_R)
            self._values = reserve(self._values, start, len(block.values_R))
            self._values[start : self._length] = block.values_R

    def finish(self, keep_R: Mask | None = None) -> RawColumn:
        if not self._reduces:
            return super().finish(keep_R)
        values = self._values[: self._length]
        rest = super().finish(None if keep_R is None else keep_R[np.isinf(values)])
        values = values if keep_R is None else values[keep_R]
        return ReducedColumn(rest.text_D, rest.codes_R, values_R=values, has_point=self._has_point)

    def _is_worthwhile(self, cells: Strings) -> bool:
        if np.isinf(self._convert(cells[:_PROBE_CELLS])).all():  # quicker, because failed casts are slow
            return False
        distinct = pc.unique(cells, memory_pool=MEMORY_POOL)
        return bool(
            len(distinct) > _MIN_DISTINCT_SHARE * len(cells) and np.isinf(self._convert(distinct)).sum() <= _MAX_WORDS
        )

    def _convert(self, cells: Strings) -> Floats:
        """Return ``ReducedColumn.values_R``. If a cell that ends in a digit is not a number, all keep their text."""
        filled = find_filled(cells)
        values = None if self._has_words else _cast(cells, filled)
        if values is None:
            self._has_words, last = True, get_edge_bytes(cells, -1)
            values = _cast(cells, (last >= ord("0")) & (last <= ord("9")))
        if values is None:
            return np.full(len(cells), _HAS_TEXT)
        if not (others := ~(values > np.floor(values))).any():  # whole numbers, infinities and NaN
            return values
        values[np.isnan(values)] = _HAS_TEXT
        values[_find_identifiers(cells, np.flatnonzero(others & filled))] = _HAS_TEXT
        if not filled.all():
            values[~filled] = np.nan
        return values


def complete_columns(columns: Mapping[str, Column], reduced: Mapping[str, ReducedColumn]) -> dict[str, Column]:
    """Return the columns, with the plain numbers added to those that were converted without them.

    Raises:
        TextNeeded: a reduced column is not numeric or has a unit, or its points may not be decimal points.
    """
    only_points = all(column.mark != "," and not column.borrowed_mark for column in columns.values())
    complete = dict(columns)
    for name, raw in reduced.items():
        column = columns[name]
        if column.kind != "number" or column.unit or (raw.has_point and not (only_points and column.mark == ".")):
            raise TextNeeded
        assert column.numbers_D is not None  # noqa: S101
        rows, codes, spelling_R = raw.find_text(), column.codes_R, None
        if codes is None:
            codes = np.arange(len(column.numbers_D))
        raw.values_R[rows] = column.numbers_D[codes]
        if column.spelling_D is not None:
            spelling_R = np.zeros(len(raw.values_R), column.spelling_D.dtype)
            spelling_R[rows] = column.spelling_D[codes]
        complete[name] = replace(column, codes_R=None, numbers_D=raw.values_R, spelling_D=spelling_R)
    return complete


def _find_identifiers(cells: Strings, indices: Indices) -> Indices:
    """Return the indices of those filled cells whose leading zero or length can make a column text."""
    offsets, data = get_offsets(cells), np.frombuffer(view_bytes(cells), np.uint8)
    starts = offsets[indices]
    lengths = offsets[1:][indices] - starts
    zero = (lengths > 1) & (data[starts - offsets[0]] == ord("0"))
    return np.asarray(indices[zero | (lengths > EXACT_DIGITS)])


def _cast(cells: Strings, chosen: Mask) -> Floats | None:
    """Convert the chosen cells, with ``_HAS_TEXT`` for the others; None if one is not a number."""
    if not (everything := chosen.all()):  # the cast skips nulls, which is faster than selecting the cells
        buffers = [pa.py_buffer(np.packbits(chosen, bitorder="little")), pa.py_buffer(get_offsets(cells))]
        cells = pa.Array.from_buffers(pa.string(), len(cells), [*buffers, cells.buffers()[2]])
    try:
        parsed = pc.cast(cells, pa.float64(), memory_pool=MEMORY_POOL)
    except pa.ArrowInvalid:
        return None
    values = np.frombuffer(parsed.buffers()[1], np.float64, len(parsed), 8 * parsed.offset)
    if not everything:
        values[~chosen] = _HAS_TEXT
    return values
