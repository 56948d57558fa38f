"""Read the columns that a figure plots."""

from __future__ import annotations

import numpy as np

from ....metrics.ranks import Floats
from ....web.axes import LARGEST
from ..analyses.results import Cell, Figure, Table
from .cells import format_cell


def read_labels(figure: Figure, table: Table, role: str) -> list[str]:
    """Return the column of a role as text."""
    return [format_cell(cell) for cell in table.column(figure.columns[role])]


def read_numbers(figure: Figure, table: Table, *roles: str) -> Floats:
    """Return a column for each role, with NaN where a cell is no number. Matplotlib leaves a gap there."""
    return np.array([list(map(_to_number, table.column(figure.columns[role]))) for role in roles]).T


def _to_number(cell: Cell) -> float:
    return float(cell) if isinstance(cell, int | float) and abs(cell) <= LARGEST else np.nan
