"""The cells of a file before they are interpreted, and errors that point to a cell."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from ...errors import ConfigError

Strings: TypeAlias = Any  # a pyarrow array of strings; pyarrow has no type annotations
Mask: TypeAlias = npt.NDArray[np.bool_]
Indices: TypeAlias = npt.NDArray[np.integer[Any]]
Floats: TypeAlias = npt.NDArray[np.float64]

HEAD_ROWS = 200  # rows in which the header is searched
MAX_BYTES = 1 << 30  # of a file, and of its content after decompression
MAX_COLUMNS = 16_384  # Excel's limit
MAX_ROWS = 50_000_000
MAX_CELLS = 500_000_000
# Starts a cell that the file stores as a number, so that it is never read with a decimal comma.
STORED_NUMBER = "\x01"


@dataclass(frozen=True, slots=True)
class Block:
    """Consecutive rows, blank ones included.

    Attributes:
        first_row: The number of the first row, as a spreadsheet shows it.
        columns: The cells by column; blank cells are "".
        ragged: For rows with too many or too few cells: the index of the row, and its cells.
    """

    first_row: int
    columns: Sequence[Strings]
    ragged: dict[int, list[str]]


class Grid(Protocol):
    """A text file or a worksheet.

    Attributes:
        head: The first ``HEAD_ROWS`` rows.
        delimiter: The delimiter of a text file, otherwise "".
    """

    head: list[list[str]]
    delimiter: str

    def read_blocks(self, header_row: int) -> Iterator[Block]:
        """Yield the rows below the header."""

    def describe(self) -> str:
        """Describe the format. Call this after reading."""


def make_block(first_row: int, rows: list[list[str]], width: int) -> Block:
    """Convert rows to a block of ``width`` columns."""
    ragged = {index: row for index, row in enumerate(rows) if len(row) != width}
    for index, row in ragged.items():
        rows[index] = row[:width] + [""] * (width - len(row))
    return Block(first_row, [pa.array(cells, pa.string()) for cells in zip(*rows, strict=True)], ragged)


def name_column(index: int) -> str:
    """Return the spreadsheet letters of a column, counted from 0."""
    return (name_column(index // 26 - 1) if index >= 26 else "") + chr(ord("A") + index % 26)


def show(cell: str) -> str:
    """Quote a cell for a hint."""
    return repr(cell.removeprefix(STORED_NUMBER)[:60])


def flag(name: str, value: object) -> str:
    """Format a command line option so that it can be pasted into a shell."""
    return f"--{name} {shlex.quote(str(value)[:200])}"


def too_large(limit: str) -> ConfigError:
    """Return the error for input above a limit."""
    return ConfigError("the table is too large", hint=f"the limit is {limit}; export only the rows and columns needed")


def damaged(format: str, error: BaseException) -> ConfigError:
    """Return the error for a file that its library rejects. The library's message may quote the content."""
    return ConfigError(f"the {format} file cannot be read", hint=f"{error!s:.200}; export or copy it again")
