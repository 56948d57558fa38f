"""Round the cells of a result's table for a reader. Exported tables keep the full precision."""

from __future__ import annotations

import math
from decimal import Decimal

from ..analyses.results import Cell, Table

GAP = "–"
GAP_NOTE = "A dash marks a value that is suppressed or undefined."
MAX_DECIMALS = 6


def format_rows(table: Table) -> list[tuple[str, ...]]:
    """Return the table's rows as text."""
    decimals: list[int | None] = [None] * len(table.rows)
    if {"low", "high"} <= {heading.key for heading in table.headings if heading.format == "number"}:
        decimals = list(map(choose_decimals, table.column("low"), table.column("high")))
    columns = []
    for heading in table.headings:
        cells = table.column(heading.key)
        is_whole = all(cell.is_integer() for cell in cells if isinstance(cell, float))
        kind = "count" if heading.format in ("number", "text") and is_whole else heading.format
        if heading.key in ("statistic", "standard_error"):  # the interval's decimals may be too few for these
            columns.append([format_cell(cell, kind) for cell in cells])
        else:
            columns.append([format_cell(cell, kind, places) for cell, places in zip(cells, decimals, strict=True)])
    rows = list(zip(*columns, strict=True))
    for index in table.p_value_rows:
        rows[index] = tuple(format_cell(cell, "p-value") for cell in table.rows[index])
    return rows


def list_notes(table: Table) -> list[str]:
    """Return the table's footnotes, with one on empty cells if it has any."""
    has_gaps = any(cell is None for row in table.rows for cell in row)
    return [*table.notes, GAP_NOTE] if has_gaps else list(table.notes)


def choose_decimals(low: Cell, high: Cell) -> int | None:
    """Return the decimals of an estimate and its interval, or None if significant digits suit them better.

    The interval's width gets two significant digits, and so does the lower end of a ratio that is close to 0.
    """
    if not (isinstance(low, float) and isinstance(high, float) and -1e6 < low < high < 1e6):
        return None
    smallest = min(high - low, low) if low > 0 else high - low
    decimals = max(2, 1 - math.floor(math.log10(smallest)))
    return decimals if decimals <= MAX_DECIMALS else None


def format_cell(cell: Cell, kind: str = "number", decimals: int | None = None) -> str:
    """Format a cell. ``kind`` is a ``Heading.format``. Without ``decimals``, a number has four significant digits."""
    if cell is None:
        return GAP
    if isinstance(cell, str):
        return cell
    if isinstance(cell, int) and abs(cell) >= 1e12:  # it may be too large for a float
        return f"{Decimal(cell):.3e}"
    if kind == "p-value":
        return "<0.001" if cell < 0.001 else f"{cell:.3f}"
    if kind == "proportion":
        return _format_percentage(cell)
    if abs(cell) >= 1e12:
        return f"{cell:.3e}"
    if kind == "count" or isinstance(cell, int):
        return f"{round(cell):,}"
    if decimals is not None:
        return f"{cell:z,.{decimals}f}"
    if abs(cell) >= 999.95:
        return f"{cell:,.1f}"  # models are compared by small differences of large values, such as the AIC
    return f"{cell:#.4g}" if cell else "0"


def _format_percentage(share: float) -> str:
    """Never round to 0% or 100%, which would claim that there is no such record."""
    if 0 < share < 0.0005:
        return "<0.1%"
    return ">99.9%" if 0.9995 <= share < 1 else f"{share:.1%}"
