"""From a site's records to counters, and from the sum of everybody's counters to the answer.

Shape suffixes: R records, K counters.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, assert_never

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError, InvalidUpdate
from . import bins, moments, tree
from .answer import Answer, Integers, is_small_count
from .cells import Values, find_column, find_present, normalise, parse_numbers, to_array
from .query import Count, Histogram, Mean, Part, Quantile, Query, Question, Sum, Top, Variance


def encode(query: Query, records: Mapping[str, Values], people_R: Values | None = None) -> Integers:
    """What this site adds to the sum: K counters, int64.

    A record without a value (None, NaN, ``pandas.NA``, blank text) is left out.

    Args:
        records: the columns that the query asks about, by name.
        people_R: whose record each is; without, each is of another person.

    Raises:
        ConfigError: a column is missing, holds text where numbers are asked for, or has not one value for each person;
            a record is of nobody.
        InvalidUpdate: there are more records than the query takes from a site.
    """
    counters_K = np.zeros(query.shape.num_counters, np.int64)
    person_R = None if people_R is None else _index_people(to_array(people_R))
    for part in query.parts:
        counters_K[part.start : part.stop] = part.stretch * _encoded(query, part.question, records, person_R)
    return counters_K


def decode(query: Query, counters_K: Integers, *, deviation: float = 0.0) -> tuple[Answer, ...]:
    """The answers from the sum of the counters, in the order of the questions.

    Args:
        counters_K: int64, the sum over the sites.
        deviation: standard deviation of the noise in each counter; 0 without.
    """
    return tuple(_decoded(query, part, counters_K, deviation) for part in query.parts)


def num_records(query: Query, counters_K: Integers) -> tuple[float, ...]:
    """How many records were counted for each question; exactly, if there was no noise."""
    return tuple(_num_records(part.question, _own(part, counters_K)) for part in query.parts)


def read_column(question: Question, records: Mapping[str, Values]) -> npt.NDArray[Any]:
    """Return a question's column, as float64 if the question is about numbers.

    Raises:
        ConfigError: the column is missing, or holds text where numbers are needed.
    """
    column_R = to_array(find_column(records, question.column))
    return column_R if isinstance(question, Count | Top) else parse_numbers(column_R, question.column)


def _encoded(query: Query, question: Question, records: Mapping[str, Values], person_R: Integers | None) -> Integers:
    column_R = read_column(question, records)
    if person_R is not None and len(person_R) != len(column_R):
        raise ConfigError(f"column {question.column!r} has not one value for each value of the column of people")
    present_R = find_present(column_R)
    kept_R = column_R[present_R]
    if person_R is not None:
        kept_R = kept_R[_first_of_each(person_R[present_R], query.records_per_person)]
    if len(kept_R) > query.max_records_per_site:
        raise InvalidUpdate(
            f"query {query.name!r} takes at most {query.max_records_per_site} records of a site, this one has more",
            hint="ask for a higher max_records_per_site",
        )
    match question:
        case Histogram() | Top():
            return bins.encode(question, kept_R)
        case Quantile():
            return tree.encode(question, kept_R)
        case Count() | Sum() | Mean() | Variance():
            return moments.encode(question, kept_R)
        case _:
            assert_never(question)


def _decoded(query: Query, part: Part, counters_K: Integers, deviation: float) -> Answer:
    question, own_K, least = part.question, _own(part, counters_K), query.withhold_below
    if part.stretch > 1:  # dividing rounds by half a record at most
        deviation = math.hypot(deviation / part.stretch, math.sqrt(1 / 12))
    match question:
        case Histogram() | Top():
            estimates = bins.decode(question, own_K, deviation, least)
        case Quantile():
            estimates = tree.decode(question, own_K, deviation, least)
        case Count() | Sum() | Mean() | Variance():
            estimates = moments.decode(question, own_K, deviation, least)
        case _:
            assert_never(question)
    num = _num_records(question, own_K)
    shown = None if is_small_count(num, least) else max(num, 0.0)
    unmatched = bins.decode_unmatched(own_K, estimates, deviation, least) if isinstance(question, Top) else None
    return Answer(question.kind, question.column, tuple(estimates), shown, unmatched)


def _own(part: Part, counters_K: Integers) -> Integers:
    """A question's counters, without the stretch."""
    own_K = counters_K[part.start : part.stop]
    return own_K if part.stretch == 1 else (own_K + part.stretch // 2) // part.stretch


def _num_records(question: Question, counters_K: Integers) -> float:
    match question:
        case Histogram() | Top():
            return bins.num_records(counters_K)
        case Quantile():
            return tree.num_records(counters_K)
        case Count() | Sum() | Mean() | Variance():
            return moments.num_records(question, counters_K)
        case _:
            assert_never(question)


def _index_people(people_R: npt.NDArray[Any]) -> Integers:
    """Give each person a number. 7, 7.0 and " 7" are the same person."""
    if not (present_R := find_present(people_R)).all():
        raise ConfigError(
            "a record is of nobody",
            hint=f"row {present_R.argmin() + 1} names no person: name one for every record, or leave those out",
        )
    indices: dict[str, int] = {}
    names = (normalise(int(p) if isinstance(p, float) and p.is_integer() else p) for p in people_R.tolist())
    return np.array([indices.setdefault(name, len(indices)) for name in names], np.int64)


def _first_of_each(person_R: Integers, at_most: int) -> npt.NDArray[np.intp]:
    """Places of the first records of each person. Which these are hangs on no other person."""
    order = np.argsort(person_R, kind="stable")
    starts = np.searchsorted(person_R[order], person_R[order], side="left")
    return order[np.arange(len(order)) - starts < at_most]
