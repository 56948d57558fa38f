"""Apply the options ``derive`` and ``where`` to a table."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from ...errors import ConfigError
from .columns import Column
from .expressions import Expression
from .options import ReadOptions, fold_name, list_inputs
from .table import Table

NOT_IN_FILE = -1  # the position of a derived column


def apply_expressions(table: Table, columns: Sequence[str] | None, options: ReadOptions) -> Table:
    """Return the given columns, by default all, of the rows that meet every condition.

    Raises:
        ConfigError: a column has the wrong type for its expression, or no row is left.
    """
    needed = {*map(fold_name, list_inputs(options, [*options.derive] if columns is None else columns))}
    for name, text in options.derive.items():
        if fold_name(name) in needed:
            others = {key: one for key, one in table.columns.items() if fold_name(key) != fold_name(name)}
            derived = Column("number", NOT_IN_FILE, None, Expression(text).evaluate(table))
            table = replace(table, columns=others | {name: derived})
    for text in options.where:
        keep = np.nan_to_num(Expression(text).evaluate(table)) != 0
        if not keep.any():
            raise ConfigError("the table is empty", hint=f"no row meets the condition {text!r}")
        note = f"the condition {text!r} keeps {keep.sum():,} of {len(table):,} rows"
        table = replace(table.select(keep), notes=(*table.notes, note))
    return table if columns is None else table.select_columns(columns)
