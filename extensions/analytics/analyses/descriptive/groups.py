"""Divide records into groups by a category or boolean column. Shape suffixes: R records, G groups."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from .....errors import AnalysisFailed
from ...answer import Integers, is_small_count
from ..method import Context, Records

OVERALL = "Overall"
MAX_GROUPS = 50


def list_levels(column: str | None, context: Context) -> tuple[str, ...]:
    """Return the names of a column's categories. Without a column, all records form one group."""
    if column is None:
        return (OVERALL,)
    variable = context.variables[column]
    return ("no", "yes") if variable.type == "boolean" else tuple(variable.categories)


def check_grouping(key: str, column: str | None, context: Context, max_levels: int = MAX_GROUPS) -> None:
    """Raise ``ValueError`` unless the column that the setting ``key`` names can divide records into groups."""
    if column is not None and context.variables[column].type == "number":
        raise ValueError(
            f'{key} = {column!r} needs categories: define the column in [dictionary] with type = "category" or '
            '"boolean"'
        )
    if (num_levels := len(list_levels(column, context))) > max_levels:
        raise ValueError(
            f"{key} = {column!r} has {num_levels} categories, at most {max_levels} are allowed; merge some"
        )


def index_levels(column: str | None, records: Records, context: Context) -> Integers:
    """Return each record's index in ``list_levels``, or the number of levels if it has none of them."""
    if column is None:
        return np.zeros(len(next(iter(records.columns.values()))), np.int64)
    values_R, num_levels = records.columns[column], len(list_levels(column, context))
    is_level_R = (values_R >= 0) & (values_R < num_levels) & (values_R == np.floor(values_R))
    return np.where(is_level_R, values_R, num_levels).astype(np.int64)


def count_pairs(first_R: Integers, second_R: Integers, shape: tuple[int, int]) -> Integers:
    """Count the records with each pair of indices."""
    return np.bincount(first_R * shape[1] + second_R, minlength=shape[0] * shape[1]).reshape(shape).astype(np.int64)


def select_groups(names: Sequence[str], sizes_G: Integers, withhold_below: int) -> tuple[list[int], list[str]]:
    """Return the indices of the groups that are large enough to report, and a warning for each of the others.

    A small group is left out of all totals too, so it cannot be recovered by subtraction.

    Raises:
        AnalysisFailed: No group is large enough.
    """
    kept, warnings = [], []
    for index, (name, size) in enumerate(zip(names, sizes_G.tolist(), strict=True)):
        if size == 0:
            warnings.append(f"The group {name!r} has no records.")
        elif is_small_count(size, withhold_below):
            warnings.append(
                f"The group {name!r} has fewer than {withhold_below} records. It is left out, also of totals and tests."
            )
        else:
            kept.append(index)
    if not kept:
        raise AnalysisFailed(
            f"no group has {max(withhold_below, 1)} or more usable records",
            hint="check the columns for missing values, merge categories or lower withhold_below",
        )
    return kept, warnings
