"""Choose the counts to withhold from the reader, so that totals do not give a small one away.

Shape suffixes: I rows, J columns.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt

from ...answer import Integers, is_small_count
from ..method import Floats

Flags = npt.NDArray[np.bool_]


def add_totals(counts_IJ: Floats) -> Floats:
    """Append a column of row totals and a row of column totals."""
    wide = np.column_stack([counts_IJ, counts_IJ.sum(axis=1)])
    return np.vstack([wide, wide.sum(axis=0)])


def choose_withheld(table_IJ: Floats, withhold_below: int) -> Flags:
    """Return the cells to withhold in a table of ``add_totals``: the small counts and their complements.

    Each small count becomes a corner of a withheld rectangle. Records can move around it without changing any shown
    count, until the small count reaches ``withhold_below``. The rectangle that hides the fewest records is used.
    """
    withheld_IJ = (table_IJ > 0) & (table_IJ < withhold_below)
    for row, column in np.argwhere(withheld_IJ).tolist():
        shortfall = withhold_below - table_IJ[row, column]
        row_signs_I, column_signs_J = _list_signs(row, table_IJ.shape[0]), _list_signs(column, table_IJ.shape[1])
        corners = (
            (np.s_[:, [column]], row_signs_I[:, None]),
            (np.s_[[row], :], column_signs_J[None, :]),
            (np.s_[:, :], np.outer(row_signs_I, column_signs_J)),
        )
        costs_IJ = np.zeros(table_IJ.shape)
        for corner, signs in corners:
            can_move = table_IJ[corner] + signs * shortfall >= 0
            costs_IJ += np.where(can_move, (table_IJ[corner] + 1) * ~withheld_IJ[corner], np.inf)
        costs_IJ[row, :] = costs_IJ[:, column] = np.inf
        other_row, other_column = divmod(int(costs_IJ.argmin()), table_IJ.shape[1])
        withheld_IJ[np.ix_([row, other_row], [column, other_column])] = True
    return withheld_IJ


def _list_signs(index: int, length: int) -> Floats:
    """Return how each cell of a line must move to balance a rise at ``index``. The last cell is the line's total."""
    signs = np.ones(length)
    if index < length - 1:
        signs[:-1] = -1
    return signs


def choose_period_ends(series: Sequence[Floats], candidates: Iterable[int], withhold_below: int) -> list[int]:
    """Return the time slots after which a life table can be cut, so that no series has a small count in a period.

    Earlier candidates take precedence. The last slot always ends a period.
    """
    totals = np.vstack([np.zeros(len(series)), np.column_stack(series).cumsum(axis=0)])
    cuts: Integers = np.array([0, len(totals) - 1])
    for slot in candidates:
        position = int(np.searchsorted(cuts, slot + 1))
        before, cut, after = totals[cuts[position - 1]], totals[slot + 1], totals[cuts[position]]
        is_new = cuts[position] != slot + 1
        if is_new and not any(is_small_count(count, withhold_below) for count in (*(cut - before), *(after - cut))):
            cuts = np.insert(cuts, position, slot + 1)
    return [int(cut) - 1 for cut in cuts[1:]]


def spell_records(count: float, withhold_below: int) -> str:
    """Return a number of records for a message, without giving a small one away."""
    if is_small_count(count, withhold_below):
        return f"fewer than {withhold_below} records"
    return "1 record" if count == 1 else f"{count:,.0f} records"
