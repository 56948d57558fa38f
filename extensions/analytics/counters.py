"""Federated analytics: encode a site's records as integers ("counters"), and decode their sum into statistics.

Shape suffixes: R records, K counters.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, assert_never

import numpy as np
import numpy.typing as npt

from ...columns.cells import Values, find_column, find_present, normalise, parse_numbers, read_numbers, to_array
from ...errors import ConfigError
from . import bins, moments, profile, tree
from .answer import Answer, Integers, is_small_count
from .query import Count, Histogram, Mean, Part, Profile, Quantile, Query, Question, Sum, Top, Variance

# Columns by name, or a function that returns the column for a statistic.
Columns = Mapping[str, Values] | Callable[[Question], Values]


def encode(
    query: Query, records: Columns, people_R: Values | None = None, person_column: str = "person ID"
) -> Integers:
    """Encode a site's records as K int64 counters, skipping missing values (None, NaN, ``pandas.NA``, blanks).

    With noise, a numeric statistic also skips the cells that are not numbers, because an error would reveal them.

    Args:
        records: The queried columns, by name.
        people_R: Person ID of each record. By default, every record belongs to a different person.
        person_column: Name of the column that ``people_R`` came from, for error messages.

    Raises:
        ConfigError: A column is missing, non-numeric or of the wrong length, or a row has no person ID.
        InvalidUpdate: The site has more than ``max_records_per_site`` records.
    """
    counters_K = np.zeros(query.shape.num_counters, np.int64)
    person_R = None if people_R is None else _index_people(to_array(people_R), person_column)
    for part in query.parts:
        counters_K[part.start : part.stop] = part.stretch * _encode_part(query, part.question, records, person_R)
    return counters_K


def decode(query: Query, counters_K: Integers, *, deviation: float = 0.0) -> tuple[Answer, ...]:
    """Decode the summed counters into one result per statistic. ``deviation`` is the noise's σ per counter."""
    return tuple(_decode_part(query, part, counters_K, deviation) for part in query.parts)


def num_records(query: Query, counters_K: Integers) -> tuple[float, ...]:
    """Return the number of records counted for each statistic, which is exact without noise."""
    return tuple(_num_records(part.question, _extract_part(part, counters_K)) for part in query.parts)


def read_column(question: Question, records: Columns, *, strict: bool = True) -> npt.NDArray[Any]:
    """Return a statistic's column, as float64 if the statistic is numeric.

    Raises:
        ConfigError: the column is missing, or holds text where numbers are needed. Unless ``strict``, text is NaN.
    """
    column_R = to_array(records(question) if callable(records) else find_column(records, question.column))
    if isinstance(question, Count | Top | Profile):
        return column_R
    if strict:
        return parse_numbers(column_R, question.column)
    return read_numbers(column_R)


def count_people(query: Query, records: Columns, people_R: Values | None, person_column: str) -> int:
    """Return the number of people in the records, whatever their values. Raises as ``encode``."""
    if people_R is None:
        return len(read_column(query.questions[0], records, strict=False))
    return len(np.unique(_index_people(to_array(people_R), person_column)))


def _encode_part(query: Query, question: Question, records: Columns, person_R: Integers | None) -> Integers:
    column_R = read_column(question, records, strict=query.noise is None)
    if person_R is not None and len(person_R) != len(column_R):
        raise ConfigError(f"column {question.column!r} and the person ID column differ in length")
    present_R = np.ones(len(column_R), np.bool_) if isinstance(question, Profile) else find_present(column_R)
    kept_R = column_R[present_R]
    if person_R is not None:
        kept_R = kept_R[_bound_contributions(person_R[present_R], query.records_per_person)]
    # With noise, the limit must not depend on which cells have a value, because a dictionary can change that.
    if query.noise is None:
        query.require_size(len(kept_R))
    elif person_R is None:
        query.require_size(len(column_R))
    else:
        query.require_size(int(np.minimum(np.bincount(person_R), query.records_per_person).sum()))
    match question:
        case Histogram() | Top():
            return bins.encode(question, kept_R)
        case Profile():
            return profile.encode(question, kept_R)
        case Quantile():
            return tree.encode(question, kept_R)
        case Count() | Sum() | Mean() | Variance():
            return moments.encode(question, kept_R)
        case _:
            assert_never(question)


def _decode_part(query: Query, part: Part, counters_K: Integers, deviation: float) -> Answer:
    question, part_K, threshold = part.question, _extract_part(part, counters_K), query.withhold_below
    if part.stretch > 1:  # undoing the stretch adds a rounding error of up to 1/2
        deviation = math.hypot(deviation / part.stretch, math.sqrt(1 / 12))
    match question:
        case Histogram() | Top():
            estimates = bins.decode(question, part_K, deviation, threshold)
        case Profile():
            estimates = profile.decode(question, part_K, deviation, threshold)
        case Quantile():
            estimates = tree.decode(question, part_K, deviation, threshold)
        case Count() | Sum() | Mean() | Variance():
            estimates = moments.decode(question, part_K, deviation, threshold)
        case _:
            assert_never(question)
    num = _num_records(question, part_K)
    shown = None if is_small_count(num, threshold) else max(num, 0.0)
    unmatched = bins.decode_unmatched(part_K, estimates, deviation, threshold) if isinstance(question, Top) else None
    return Answer(question.kind, question.column, tuple(estimates), shown, unmatched)


def _extract_part(part: Part, counters_K: Integers) -> Integers:
    """Return one statistic's counters, divided by the factor ``stretch`` that scaled them up against the noise."""
    part_K = counters_K[part.start : part.stop]
    return part_K if part.stretch == 1 else (part_K + part.stretch // 2) // part.stretch


def _num_records(question: Question, counters_K: Integers) -> float:
    match question:
        case Histogram() | Top() | Profile():
            return bins.num_records(counters_K)
        case Quantile():
            return tree.num_records(counters_K)
        case Count() | Sum() | Mean() | Variance():
            return moments.num_records(question, counters_K)
        case _:
            assert_never(question)


def _index_people(people_R: npt.NDArray[Any], column: str) -> Integers:
    """Give each person a number. 7, 7.0 and " 7" are the same person."""
    if not (present_R := find_present(people_R)).all():
        raise ConfigError(
            f"a row has no {column}",
            hint=f"row {present_R.argmin() + 1} is blank in that column: fill it in, or drop such rows",
        )
    indices: dict[str, int] = {}
    names = (normalise(int(p) if isinstance(p, float) and p.is_integer() else p) for p in people_R.tolist())
    return np.array([indices.setdefault(name, len(indices)) for name in names], np.int64)


def _bound_contributions(person_R: Integers, at_most: int) -> npt.NDArray[np.intp]:
    """Return the indices of each person's first ``at_most`` records, which do not depend on other people."""
    order = np.argsort(person_R, kind="stable")
    starts = np.searchsorted(person_R[order], person_R[order], side="left")
    return order[np.arange(len(order)) - starts < at_most]
