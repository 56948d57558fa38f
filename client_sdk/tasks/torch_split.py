"""Check that a torch task's held-out examples are not among its training examples."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import chain, islice

import numpy as np
from torch.utils.data import Subset

from ..data.held_out.records import hash_record
from ..data.people.columns import Person, find_people, remove_person
from ..data.people.contents import hash_examples, reading_alike
from ..data.people.disjoint import fingerprint_held_out
from ..training.datasets import visits_all
from ..training.trainer import Batches, Examples

SAMPLE_SIZE = 64


def fingerprint_people(training: Examples, held_out: Examples, person: Person, check: Callable[[], None]) -> str:
    """Return the SHA-256 of the held-out set, or "" if a person has examples in both sets.

    Raises:
        ConfigError: an example has no valid person ID.
    """
    people = find_people(training, person, check), find_people(held_out, person, check)
    return fingerprint_held_out(*people, hash_examples(held_out, check, prepare=partial(remove_person, person=person)))


def hash_sample(examples: Examples, person: Person | None = None) -> str:
    """Return the SHA-256 of a set's size and of evenly spaced examples, including the first and the last."""
    indices = np.linspace(0, len(examples) - 1, min(SAMPLE_SIZE, len(examples))).astype(int).tolist()
    with reading_alike(examples) as read:
        sample = [remove_person(read(index), person) for index in indices]
    return hash_record([str(len(examples)), *sample]).hex()


def list_records(batches: Batches) -> Examples | None:
    """Return the examples that one pass reads, without reading them, or None for a stream."""
    order, examples = batches.order, batches.examples
    if order is None or batches.is_stream or visits_all(order.source, examples):
        return None if batches.is_stream else examples
    drawn = islice(chain.from_iterable(batches.draws()), len(examples))  # a sampler may be endless
    return Subset(examples, list(dict.fromkeys(map(int, drawn))))  # type: ignore[arg-type]
