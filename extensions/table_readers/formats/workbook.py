"""Read a worksheet of an Excel or OpenDocument workbook with calamine."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from datetime import datetime
from itertools import islice
from typing import IO
from zipfile import ZipFile

from python_calamine import CalamineError, CalamineWorkbook, PasswordError, SheetTypeEnum, SheetVisibleEnum

from ....client_sdk.policy.tables.options import ReadOptions, fold_name
from ....errors import ConfigError
from ..dates import format_date
from ..grid import HEAD_ROWS, STORED_NUMBER, Block, damaged, flag, make_block, name_column
from ..header import find_header_row, score_header
from .xlsx import find_hidden_faults

_MAX_HEADER_LINES = 3
_BLOCK_ROWS = 20_000


class Worksheet:
    """One worksheet, as a ``Grid``."""

    delimiter = ""

    def __init__(self, workbook: CalamineWorkbook, name: str, xlsx: ZipFile | None) -> None:
        self.name, self._is_xlsx = name, xlsx is not None
        self._patches: dict[int, dict[int, str]] = {}
        for (row, column), text in find_hidden_faults(xlsx, name).items() if xlsx else ():
            self._patches.setdefault(row, {})[column] = text
        self._sheet = workbook.get_sheet_by_name(name)
        self._merged = self._sheet.merged_cell_ranges or []
        end = self._sheet.end or (-1, -1)
        self._height = max(end[0], *self._patches, -1) + 1
        self._width = max(end[1], *(max(cells) for cells in self._patches.values()), -1) + 1
        self._filled: dict[int, list[tuple[int, int]]] = {}
        self.head = list(islice(self._read_rows(), HEAD_ROWS))
        for (top, left), (bottom, _) in self._merged:  # a header may span the rows of a two-line header
            for cells in self.head[top + 1 : bottom + 1] if left < self._width else ():
                cells[left] = self.head[top][left]

    def describe(self) -> str:
        """Describe the format."""
        caveat = "" if self._is_xlsx else " (not .xlsx, so error cells count as empty)"
        return f"workbook{caveat}, sheet {self.name!r}"

    def find_header_end(self, header_row: int) -> int:
        """Return the last row of a header, whose cells may be merged downwards."""
        ends = [bottom + 1 for (top, _), (bottom, _) in self._merged if top < header_row <= bottom]
        return min(ends) if ends and min(ends) - header_row <= _MAX_HEADER_LINES else header_row

    def resolve_merged_cells(self, header_row: int, used: Collection[int], options: ReadOptions) -> None:
        """Repeat the value of cells that are merged across records, if allowed.

        Raises:
            ConfigError: a used column has such cells, and the options do not allow them.
        """
        for (top, left), (bottom, right) in sorted(self._merged):
            columns = [column for column in used if left <= column <= right]
            banner = left == (self._sheet.start or (0, 0))[1] and right > left  # a note or the label of totals
            if top < header_row or not columns or banner or top + 1 in options.skip_rows:
                continue
            if "merged-cells" not in options.allow:
                raise ConfigError(
                    "the table has merged cells",
                    hint=f"row {top + 1}, column {name_column(left)} is merged up to row {bottom + 1}, column "
                    f"{name_column(right)}; add --allow merged-cells to repeat its value in each of them",
                )
            for row in range(top, min(bottom + 1, self._height)):
                self._filled.setdefault(row, []).extend((column, top * self._width + left) for column in columns)

    def read_blocks(self, header_row: int) -> Iterator[Block]:
        """Yield the rows below the header."""
        rows, first = islice(self._read_rows(), header_row, None), header_row + 1
        while block := list(islice(rows, _BLOCK_ROWS)):
            yield make_block(first, block, self._width)
            first += len(block)

    def _read_rows(self) -> Iterator[list[str]]:
        """Yield every row from the sheet's first, with every column from A."""
        start = self._sheet.start
        anchors: dict[int, str] = {}
        rows = self._sheet.iter_rows() if start else iter(())  # starts at the first row, but not the first column
        for index in range(self._height):
            cells = [""] * (start[1] if start else 0) + [_to_text(cell) for cell in next(rows, ())]
            cells = cells[: self._width] + [""] * (self._width - len(cells))
            for column, text in self._patches.get(index, {}).items():
                cells[column] = text
            for column, anchor in self._filled.get(index, ()):
                cells[column] = anchors.setdefault(anchor, cells[anchor % self._width])
            yield cells


def open_worksheet(file: IO[bytes], xlsx: ZipFile | None, headers: Sequence[str], options: ReadOptions) -> Worksheet:
    """Return the sheet that the options name, or else the only visible one that has the requested ``headers``.

    Raises:
        ConfigError: the workbook cannot be read, or several sheets fit.
    """
    try:
        workbook = CalamineWorkbook.from_filelike(file)
        sheets = [one for one in workbook.sheets_metadata if one.typ == SheetTypeEnum.WorkSheet]
        if options.sheet is None:
            names = [one.name for one in sheets if one.visible == SheetVisibleEnum.Visible]
        else:
            names = [one.name for one in sheets if one.name == options.sheet]
            names = names or [one.name for one in sheets if fold_name(one.name) == fold_name(options.sheet)]
        if not names:
            listed = ", ".join(repr(one.name) for one in sheets)
            raise ConfigError("the workbook has no such sheet", hint=f"its sheets are {listed}; choose with --sheet")
        return _choose_sheet((Worksheet(workbook, name, xlsx) for name in names), headers, options)
    except PasswordError:
        raise ConfigError("the workbook is protected by a password", hint="save a copy without one") from None
    except (CalamineError, KeyError, OverflowError, ValueError) as error:
        raise damaged("Excel", error) from None
    except BaseException as error:
        if type(error).__name__ != "PanicException":  # a failed check in calamine; the class cannot be imported
            raise
        raise damaged("Excel", error) from None


def _choose_sheet(sheets: Iterator[Worksheet], headers: Sequence[str], options: ReadOptions) -> Worksheet:
    best, best_score = None, (-1, False)
    ties: list[str] = []
    for sheet in sheets:
        row = find_header_row(sheet.head, headers, options.header_row)
        found = score_header(sheet.head[row - 1], headers)[0] if row else 0
        score = (found, 0 < row < len(sheet.head))
        if score > best_score:
            best, best_score, ties = sheet, score, []
        if score == best_score:
            ties.append(sheet.name)
    assert best is not None  # noqa: S101
    if len(ties) > 1 and best_score[1]:
        raise ConfigError(
            "the workbook has several sheets that could be the table",
            hint=f"they are {', '.join(map(repr, ties))}; choose one, as with {flag('sheet', ties[0])}",
        )
    return best


def _to_text(cell: object) -> str:
    if isinstance(cell, str):
        return cell
    if isinstance(cell, bool):
        return str(cell).lower()
    if isinstance(cell, int | float):
        return STORED_NUMBER + repr(cell).removesuffix(".0")
    return format_date(cell) if isinstance(cell, datetime) else str(cell)
