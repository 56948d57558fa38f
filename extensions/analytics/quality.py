"""Report how well a site's records fit a statistic. The report is for the site's preview and is never sent.

Shape suffixes: R records.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import numpy.typing as npt

from ...columns.cells import Values, find_present, match_categories
from ...errors import ConfigError
from .counters import Columns, read_column
from .query import Count, Histogram, Profile, Question, Top

MAX_EXAMPLES = 5


@dataclass(frozen=True, slots=True)
class ColumnQuality:
    """Counts of the cells that a statistic skips, clips or cannot match.

    Attributes:
        num_missing: cells without a value.
        num_clipped: values outside ``low``..``high``.
        num_unmatched: values in no category or bin.
        warning: names the most frequent clipped or unmatched values; "" if there are none.
    """

    num_missing: int
    num_clipped: int = 0
    num_unmatched: int = 0
    warning: str = ""


def inspect_column(
    question: Question, records: Columns, rows_R: Values | None = None, *, strict: bool = True
) -> ColumnQuality:
    """Count the missing, clipped and unmatched cells of a statistic's column. ``rows_R`` numbers the records.

    Unless ``strict``, text among numbers is a warning rather than an error, as for a query with noise.
    """
    try:
        return _inspect_values(question, read_column(question, records), rows_R)
    except ConfigError as error:
        if strict:
            raise
        quality = _inspect_values(question, read_column(question, records, strict=False), rows_R)
        warning = f"{error}, which counts as missing: {error.hint}"
        return replace(quality, warning="; ".join(filter(None, (warning, quality.warning))))


def _inspect_values(question: Question, column_R: npt.NDArray[Any], rows_R: Values | None) -> ColumnQuality:
    present_R = find_present(column_R)
    num_missing = int((~present_R).sum())
    if isinstance(question, Count | Profile):
        return ColumnQuality(num_missing)
    if isinstance(question, Top):
        outside_R = match_categories(question.categories, column_R) == len(question.categories)
        effect = "match no category"
    elif isinstance(question, Histogram):
        outside_R = (column_R < question.edges[0]) | (column_R > question.edges[-1])
        effect = "lie in no bin"
    else:
        outside_R = (column_R < question.low) | (column_R > question.high)
        effect = f"are clipped to {question.low:g}..{question.high:g}"
    rows = np.flatnonzero(outside_R & present_R)
    if not len(rows):
        return ColumnQuality(num_missing)
    examples = ", ".join(repr(value[:80]) for value, _ in Counter(map(str, column_R[rows])).most_common(MAX_EXAMPLES))
    warning = (
        f"{question.kind} of {question.column!r}: {len(rows)} of {present_R.sum()} values {effect}, "
        f"first in row {rows[0] + 1 if rows_R is None else rows_R[rows[0]]}; most frequent: {examples}"
    )
    if isinstance(question, Top | Histogram):
        return ColumnQuality(num_missing, num_unmatched=len(rows), warning=warning)
    return ColumnQuality(num_missing, num_clipped=len(rows), warning=warning)
