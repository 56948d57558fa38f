"""Arrange held-out examples by person, for private evaluation."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import TypeVar

from .identifiers import People

T = TypeVar("T")


def order_by_person(people: People) -> list[list[int]]:
    """Return each person's example indices. The order of the people does not depend on that of the dataset."""
    return [people.examples[n].tolist() for n in sorted(range(len(people)), key=lambda n: repr(people.ids[n]))]


def regroup(results: Iterable[T], groups: Sequence[Sequence[int]]) -> Iterator[list[T]]:
    """Divide the results for the concatenated ``groups`` into one list per group."""
    remaining = iter(results)
    for group in groups:
        yield list(islice(remaining, len(group)))
    next(remaining, None)  # a generator may have a final check
