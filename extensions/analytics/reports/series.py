"""Read the columns that a figure plots."""

from __future__ import annotations

from ....web.axes import LARGEST
from ..analyses.results import Cell, Figure, Table
from .cells import format_cell


def read_labels(figure: Figure, table: Table, role: str) -> list[str]:
    """Return the column of a role as text."""
    return [format_cell(cell) for cell in table.column(figure.columns[role])]


def read_numbers(figure: Figure, table: Table, *roles: str) -> list[tuple[float | None, ...]]:
    """Return each row's values for the roles, with None where a cell is no number."""
    columns = [map(_to_number, table.column(figure.columns[role])) for role in roles]
    return list(zip(*columns, strict=True))


def _to_number(cell: Cell) -> float | None:
    return float(cell) if isinstance(cell, int | float) and abs(cell) <= LARGEST else None
