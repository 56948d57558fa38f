"""Check that a torch task's held-out examples are not among its training examples."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from ...core.memory import is_out_of_memory
from ..people.columns import Person, find_people, remove_person
from ..people.identifiers import fingerprint_held_out
from ..training.examples import read_example
from ..training.trainer import Examples

SAMPLE_SIZE = 64


def fingerprint_split(training: Examples, held_out: Examples, check: Callable[[], None]) -> str:
    """Return the SHA-256 of the held-out set, or "" if it shares an example with the training set.

    Every example is compared by content. Subsets of one dataset are also compared by index, which finds an overlap
    that random augmentation would hide. ``check`` is called before each example. An example that cannot be read
    is left out, since it counts as zero in DP-SGD and in private evaluation.

    Raises:
        TypeError: an example holds a value that cannot be compared.
    """
    (training_source, training_indices), (source, indices) = _resolve(training), _resolve(held_out)
    if training_source is source and not set(indices).isdisjoint(training_indices):
        return ""
    digests = set(_hash_examples(held_out, check))
    if digests and not digests.isdisjoint(_hash_examples(training, check)):
        return ""
    return hashlib.sha256(b"".join(sorted(digests))).hexdigest()


def fingerprint_people(training: Examples, held_out: Examples, person: Person, check: Callable[[], None]) -> str:
    """Return the SHA-256 of the held-out set, or "" if a person has examples in both sets.

    Raises:
        ConfigError: an example has no valid person ID.
    """
    people = find_people(training, person, check), find_people(held_out, person, check)
    return fingerprint_held_out(*people, _hash_examples(held_out, check, person))


def hash_sample(examples: Examples, person: Person | None = None) -> str:
    """Return the SHA-256 of a set's size and of evenly spaced examples, including the first and the last."""
    indices = np.linspace(0, len(examples) - 1, min(SAMPLE_SIZE, len(examples))).astype(int).tolist()
    sample = (remove_person(_read_if_possible(examples, index), person) for index in indices)
    return _hash([str(len(examples)), *sample]).hex()


def _resolve(examples: Any) -> tuple[object, Sequence[int]]:
    if not isinstance(examples, Subset):
        return examples, range(len(examples))
    source, indices = _resolve(examples.dataset)
    return source, [indices[index] for index in examples.indices]


def _hash_examples(examples: Examples, check: Callable[[], None], person: Person | None = None) -> Iterator[bytes]:
    for index in range(len(examples)):
        check()
        if (example := _read_if_possible(examples, index)) is not None:
            yield _hash(remove_person(example, person))


def _read_if_possible(examples: Examples, index: int) -> Any:
    try:
        return read_example(examples, index)
    except Exception as error:
        if is_out_of_memory(error):
            raise
        return None


def _hash(value: Any) -> bytes:
    """Hash content only, so that containers and dtypes do not make equal examples differ."""
    if isinstance(value, torch.Tensor):
        value = value.detach().to("cpu", torch.float32).numpy()
    elif is_dataclass(value):
        value = [getattr(value, field.name) for field in fields(value)]
    elif isinstance(value, Mapping):
        value = [value[key] for key in sorted(value)]
    if value is None or isinstance(value, str | bytes):
        content = repr(value).encode()
    elif isinstance(value, tuple | list) and not all(isinstance(item, int | float) for item in value):
        content = b"".join(map(_hash, value))
    else:
        content = np.asarray(value, np.float32).tobytes()
    return hashlib.sha256(content).digest()
