"""Round the cells of a result's table for a reader. Exported tables keep the full precision."""

from __future__ import annotations

from decimal import Decimal

from ....privacy.analytics.analyses.results import Cell, Table

GAP = "–"
GAP_NOTE = "A dash marks a value that is suppressed or undefined."


def format_rows(table: Table) -> list[tuple[str, ...]]:
    """Return the table's rows as text."""
    columns = []
    for heading in table.headings:
        cells = table.column(heading.key)
        is_whole = all(cell.is_integer() for cell in cells if isinstance(cell, float))
        kind = "count" if heading.format in ("number", "text") and is_whole else heading.format
        columns.append([format_cell(cell, kind) for cell in cells])
    return list(zip(*columns, strict=True))


def list_notes(table: Table) -> list[str]:
    """Return the table's footnotes, with one on empty cells if it has any."""
    has_gaps = any(cell is None for row in table.rows for cell in row)
    return [*table.notes, GAP_NOTE] if has_gaps else list(table.notes)


def format_cell(cell: Cell, kind: str = "number") -> str:
    """Format a cell. ``kind`` is a ``Heading.format``."""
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
    if (kind == "count" or isinstance(cell, int) or abs(cell) >= 999.95) and abs(cell) < 1e12:
        return f"{round(cell):,}"
    return f"{cell:#.4g}" if cell else "0"


def _format_percentage(share: float) -> str:
    """Never round to 0% or 100%, which would claim that there is no such record."""
    if 0 < share < 0.0005:
        return "<0.1%"
    return ">99.9%" if 0.9995 <= share < 1 else f"{share:.1%}"
