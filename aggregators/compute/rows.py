"""Row stores: the updates of a round as an N x D matrix that need not fit in memory.

Shape suffixes: N updates, D parameters, C the columns of one block.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol, TypeAlias, overload, runtime_checkable

import numpy as np
import numpy.typing as npt

from ...core.files import read_exactly, storage_errors
from ...errors import Corrupt, InvalidUpdate

FLOAT_BYTES = 4

# One float32 row of C values per update. The rows need not be adjacent in memory.
Block: TypeAlias = Sequence[npt.NDArray[np.float32]]


@dataclass(frozen=True, slots=True, eq=False)
class MatrixBlock(Sequence[npt.NDArray[np.float32]]):
    """``Block`` of some rows of one matrix. The compiled kernel finds them without creating an array for each."""

    matrix_NC: npt.NDArray[np.float32]
    indices: Sequence[int]

    def __len__(self) -> int:
        return len(self.indices)

    def __iter__(self) -> Iterator[npt.NDArray[np.float32]]:
        return (self.matrix_NC[index] for index in self.indices)

    @overload
    def __getitem__(self, position: int) -> npt.NDArray[np.float32]: ...
    @overload
    def __getitem__(self, position: slice) -> Block: ...
    def __getitem__(self, position: int | slice) -> npt.NDArray[np.float32] | Block:
        if isinstance(position, slice):
            return MatrixBlock(self.matrix_NC, self.indices[position])
        row_C: npt.NDArray[np.float32] = self.matrix_NC[self.indices[position]]
        return row_C


def select_block(block: Block, positions: Sequence[int]) -> Block:
    """Return the rows of a block at the given positions, without copying their values."""
    if isinstance(block, MatrixBlock):
        return MatrixBlock(block.matrix_NC, [block.indices[position] for position in positions])
    return [block[position] for position in positions]


@runtime_checkable
class Rows(Protocol):
    """A store of float32 rows, read in blocks of columns."""

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        ...

    @property
    def num_columns(self) -> int:
        """Number of values per update."""
        ...

    def read(self, start: int, stop: int, room_NC: npt.NDArray[np.float32] | None = None) -> Block:
        """Return a block of columns of every row. The caller must not modify it.

        Args:
            start: First column.
            stop: Column after the last.
            room_NC: Optional scratch array of N rows and at least ``stop - start`` columns. The block may be a view of
                it, and is then valid only until the array is reused.

        Raises:
            StoreError: A row cannot be read (``Corrupt`` if it is truncated).
        """
        ...


@dataclass(frozen=True, slots=True, eq=False)
class ArrayRows:
    """Rows of an in-memory array, converted block by block to ``dtype``: float32, or float64 for ``NumpyKernel``.

    Raises:
        InvalidUpdate: The array is not a matrix of real numbers.
    """

    updates_ND: npt.NDArray[Any]
    dtype: type[np.floating[Any]] = np.float32

    def __post_init__(self) -> None:
        updates_ND = np.asarray(self.updates_ND)
        if updates_ND.ndim != 2:
            raise InvalidUpdate(f"the updates have shape {updates_ND.shape}, expected N updates x D parameters")
        if not np.can_cast(updates_ND.dtype, np.float64):
            raise InvalidUpdate(f"the updates are {updates_ND.dtype}, expected real numbers")
        object.__setattr__(self, "updates_ND", updates_ND)

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        return int(self.updates_ND.shape[0])

    @property
    def num_columns(self) -> int:
        """Number of values per update."""
        return int(self.updates_ND.shape[1])

    def read(self, start: int, stop: int, room_NC: npt.NDArray[np.float32] | None = None) -> Block:
        """Return a view of the columns, or a converted copy if the dtype differs."""
        block_NC = self.updates_ND[:, start:stop]
        if block_NC.dtype == self.dtype:
            return MatrixBlock(block_NC, range(len(block_NC)))
        if room_NC is None or room_NC.dtype != self.dtype:
            room_NC = np.empty(block_NC.shape, self.dtype)
        with np.errstate(over="ignore"):  # overflow gives infinity, which is rejected later
            np.copyto(room_NC[:, : stop - start], block_NC, casting="unsafe")
        return MatrixBlock(room_NC[:, : stop - start], range(len(block_NC)))


@dataclass(frozen=True, slots=True)
class Window:
    """Location of a row in a file: little-endian float32 values starting at ``offset_bytes``."""

    path: Path
    offset_bytes: int = 0


@dataclass(frozen=True, slots=True)
class FileRows:
    """Rows copied from files by positioned reads, which is safe even if another process truncates a file.

    Each file is open only during its read, so many rows do not exhaust the file descriptors.
    """

    windows: tuple[Window, ...]
    num_columns: int

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        return len(self.windows)

    def read(self, start: int, stop: int, room_NC: npt.NDArray[np.float32] | None = None) -> Block:
        """Read the columns into the scratch array or a new one."""
        if room_NC is None:
            room_NC = np.empty((self.num_rows, stop - start), np.float32)
        block_NC = room_NC[:, : stop - start]
        for window, row_C in zip(self.windows, block_NC, strict=True):
            read_exactly(window.path, window.offset_bytes + FLOAT_BYTES * start, row_C.data.cast("B"))
        return MatrixBlock(block_NC, range(len(block_NC)))


@dataclass(frozen=True, slots=True)
class MappedRows:
    """Rows memory-mapped from files one block at a time, without copying.

    Truncating a mapped file kills the process, so use this only for files that no other process writes. A file that is
    already too short raises ``Corrupt``. Pages are unmapped when their block is released.

    With few rows, mappings are aligned to 2 MiB. If the file is cached in huge pages, this cuts their cost to a third.
    """

    windows: tuple[Window, ...]
    num_columns: int

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        return len(self.windows)

    def read(
        self,
        start: int,
        stop: int,
        room_NC: npt.NDArray[np.float32] | None = None,  # noqa: ARG002 (nothing is copied)
    ) -> Block:
        """Return the columns as views of the mapped files."""
        whole_pages = self.num_rows * _HUGE_PAGE_BYTES <= _MAX_MAPPED_BYTES
        page_bytes = _HUGE_PAGE_BYTES if whole_pages else mmap.ALLOCATIONGRANULARITY
        return [_map_columns(window, start, stop, page_bytes) for window in self.windows]


@dataclass(frozen=True, slots=True)
class StackedRows:
    """Concatenation of the rows of two stores."""

    first: Rows
    second: Rows

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        return self.first.num_rows + self.second.num_rows

    @property
    def num_columns(self) -> int:
        """Number of values per update."""
        return self.first.num_columns

    def read(self, start: int, stop: int, room_NC: npt.NDArray[np.float32] | None = None) -> Block:
        """Return the columns of both stores."""
        split = self.first.num_rows
        above, below = (None, None) if room_NC is None else (room_NC[:split], room_NC[split:])
        return [*self.first.read(start, stop, above), *self.second.read(start, stop, below)]


@dataclass(frozen=True, slots=True)
class SelectedRows:
    """Subset of a store's rows, in the given order."""

    rows: Rows
    indices: tuple[int, ...]

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        return len(self.indices)

    @property
    def num_columns(self) -> int:
        """Number of values per update."""
        return self.rows.num_columns

    def read(
        self,
        start: int,
        stop: int,
        room_NC: npt.NDArray[np.float32] | None = None,  # noqa: ARG002 (too small for the underlying store)
    ) -> Block:
        """Return the columns of the selected rows."""
        return select_block(self.rows.read(start, stop), self.indices)


@dataclass(frozen=True, slots=True, eq=False)
class ScaledRows:
    """Rows of a store, each multiplied by its factor and rounded to float32."""

    rows: Rows
    factors_N: npt.NDArray[np.float64]

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        return self.rows.num_rows

    @property
    def num_columns(self) -> int:
        """Number of values per update."""
        return self.rows.num_columns

    def read(self, start: int, stop: int, room_NC: npt.NDArray[np.float32] | None = None) -> Block:
        """Return the scaled columns. Rows with factor 1 are not copied."""
        block = self.rows.read(start, stop, room_NC)
        return [
            row_C if factor == 1 else np.multiply(row_C, factor, dtype=np.float64).astype(np.float32)
            for row_C, factor in zip(block, self.factors_N.tolist(), strict=True)
        ]


@dataclass(frozen=True, slots=True)
class SelectedColumns:
    """Consecutive columns of a store, from ``first`` on."""

    rows: Rows
    first: int
    num_columns: int

    @property
    def num_rows(self) -> int:
        """Number of updates."""
        return self.rows.num_rows

    def read(self, start: int, stop: int, room_NC: npt.NDArray[np.float32] | None = None) -> Block:
        """Return the columns, counted from ``first``."""
        return self.rows.read(self.first + start, self.first + stop, room_NC)


def needs_scratch(rows: Rows) -> bool:
    """Return whether reading a store may use a scratch array."""
    if isinstance(rows, ArrayRows):
        return bool(rows.updates_ND.dtype != rows.dtype)
    return not isinstance(rows, MappedRows | SelectedRows)


def stack_rows(first: Rows, second: Rows) -> Rows:
    """Concatenate two stores, or raise ``InvalidUpdate`` if their row lengths differ."""
    if first.num_columns != second.num_columns:
        raise InvalidUpdate(
            f"updates of {second.num_columns} values cannot be stacked with updates of {first.num_columns}"
        )
    return StackedRows(first, second)


def select_rows(rows: Rows, indices: Sequence[int]) -> Rows:
    """Return a store of the given rows. The files of other rows are not read."""
    wanted = tuple(indices)
    if wanted == tuple(range(rows.num_rows)):
        return rows
    if isinstance(rows, FileRows | MappedRows):
        return replace(rows, windows=tuple(rows.windows[index] for index in wanted))
    return SelectedRows(rows, wanted)


def select_columns(rows: Rows, start: int, stop: int) -> Rows:
    """Return a store of the columns from ``start`` to ``stop``."""
    if isinstance(rows, FileRows | MappedRows):  # a remote worker can read only the columns of its own span
        windows = tuple(Window(window.path, window.offset_bytes + FLOAT_BYTES * start) for window in rows.windows)
        return replace(rows, windows=windows, num_columns=stop - start)
    return SelectedColumns(rows, start, stop - start)


# Mapped pages count towards the process's memory, so their total is limited.
_HUGE_PAGE_BYTES = 2 << 20
_MAX_MAPPED_BYTES = 64 << 20


def _map_columns(window: Window, start: int, stop: int, page_bytes: int) -> npt.NDArray[np.float32]:
    """Map some columns of a row, extending the mapping to page boundaries or the end of the file."""
    if start == stop:
        return np.empty(0, np.float32)
    first, last = (window.offset_bytes + FLOAT_BYTES * column for column in (start, stop))
    begin, end = first // page_bytes * page_bytes, -(-last // page_bytes) * page_bytes
    with storage_errors(f"reading {window.path.name}"):
        descriptor = os.open(window.path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            size = os.fstat(descriptor).st_size
            if size < last:
                raise Corrupt(f"{window.path} ends after {size} bytes, expected at least {last}")
            pages = mmap.mmap(descriptor, min(end, size) - begin, mmap.MAP_SHARED, mmap.PROT_READ, offset=begin)
        finally:
            os.close(descriptor)
    return np.frombuffer(pages, "<f4", stop - start, first - begin)
