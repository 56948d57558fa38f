"""Combine each person's rows into one record.

A record depends only on its person's rows, so adding or removing a person adds or removes exactly one record. A privacy
guarantee per record therefore holds per person.

Shape suffixes: R rows, P people, V rows that have a value.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pyarrow as pa

from ....columns.dictionary import Combine, Variable
from ..columns import Column
from ..grid import Indices, Mask
from ..table import Table


def combine_rows(table: Table, defined: Mapping[str, Variable]) -> Table:
    """Return one record per person of a conformed table, in the order of their first rows.

    A column that the dictionary does not define takes each person's first value.
    """
    if (person_R := table.index_people()) is None:
        return table
    is_first_R = table.find_first_records()
    first_P = np.flatnonzero(is_first_R)
    columns = {name: _combine_column(table, name, get_rule(defined, name), first_P, person_R) for name in table.columns}
    return replace(table.select(is_first_R), columns=columns)


def get_rule(defined: Mapping[str, Variable], name: str) -> Combine:
    """Return how a column's rows are combined."""
    if name not in defined:
        return "first"
    return defined[name].combine


def take_rows(column: Column, rows: Indices) -> Column:
    """Return a column with the cells of these rows."""
    if column.codes_R is None:
        return replace(column, codes_R=rows)
    return replace(column, codes_R=column.codes_R[rows])


def clear_cells(table: Table, name: str, marked_R: Mask) -> Column:
    """Return a column in which the marked cells are missing."""
    column, values_R = table.columns[name], table.values(name)
    if column.numbers_D is None:
        return replace(column, codes_R=None, text_D=pa.array(values_R, pa.string(), mask=marked_R))
    values_R[marked_R] = np.nan
    return replace(column, codes_R=None, numbers_D=values_R, text_D=None, is_undecided_D=None)


def find_lost_values(table: Table, combined: Table, name: str, wrong_R: Mask) -> Mask:
    """Mark the combined records that have no value in a column, and whose person has a marked row in ``table``."""
    person_R = table.index_people()
    if person_R is None:
        return wrong_R
    return np.asarray((np.bincount(person_R, wrong_R) > 0) & ~combined.find_present(name))


def count_varying(table: Table, name: str) -> int:
    """Return the number of people whose rows have different values in a column."""
    return int(table.find_varying(name).sum())


def _combine_column(table: Table, name: str, rule: Combine, first_P: Indices, person_R: Indices) -> Column:
    column, rows_V = table.columns[name], np.flatnonzero(table.find_present(name))
    if rule in ("first", "last", "first-row"):
        chosen_P = first_P.copy()
        if rule != "first-row":
            chosen_P[person_R[rows_V]] = rows_V  # any of the person's rows that has a value
            (np.minimum if rule == "first" else np.maximum).at(chosen_P, person_R[rows_V], rows_V)
        return take_rows(column, chosen_P)
    values_V, person_V = table.numbers(name)[rows_V], person_R[rows_V]
    counts_P, values_P = np.bincount(person_V, minlength=len(first_P)), np.full(len(first_P), np.nan)
    if rule in ("min", "max"):
        (np.fmin if rule == "min" else np.fmax).at(values_P, person_V, values_V)
    else:
        terms_V = values_V / counts_P[person_V] if rule == "mean" else values_V
        sums_P = np.bincount(person_V, terms_V, len(first_P))
        values_P = np.where((counts_P > 0) & np.isfinite(sums_P), sums_P, np.nan)
    return replace(column, codes_R=None, numbers_D=values_P, text_D=None)
