"""Read the person IDs of a PyTorch dataset, and keep their column out of the batches."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from ....core.logs import log_event
from ....errors import ConfigError
from ...task import no_check
from ...training.examples import read_example
from ...training.loading import Collate, Examples
from ...training.rng import isolated_randomness
from .identifiers import UNREADABLE, spell_id

log = logging.getLogger(__name__)

Person = str | int | Callable[[Any], Any]


def read_ids(examples: Examples, person: Person, check: Callable[[], None] = no_check) -> Sequence[Any]:
    """Return each example's ID as it is stored, or ``UNREADABLE``. Raise ConfigError if ``person`` does not apply.

    An example that cannot be loaded belongs to nobody, because a failed job would reveal it.
    """
    with isolated_randomness(0, torch.device("cpu")):
        column = None if callable(person) else find_column(examples, person)
        return list(load_ids(examples, person, check)) if column is None else column


def find_column(dataset: Any, name: str | int) -> Sequence[Any] | None:
    """Return the IDs that a dataset holds beside its examples, as torchvision's datasets hold ``targets``."""
    if isinstance(name, int):
        if type(dataset) is TensorDataset and -len(dataset.tensors) <= name < len(dataset.tensors):
            return list(dataset.tensors[name].cpu())
        if type(dataset) not in (Subset, ConcatDataset):  # a subclass may rearrange the fields
            return None
    else:
        is_table = name in (getattr(dataset, "column_names", None) or ())  # a dataset of Hugging Face
        own: Any = dataset[name] if is_table else getattr(dataset, name, None)
        if hasattr(own, "__len__") and not isinstance(own, str | Mapping) and len(own) == len(dataset):
            return list(own.to_numpy() if hasattr(own, "iloc") else own)
    if isinstance(dataset, Subset):
        whole = find_column(dataset.dataset, name)
        return None if whole is None else [whole[int(index)] for index in dataset.indices]
    if isinstance(dataset, ConcatDataset):
        parts = [find_column(part, name) for part in dataset.datasets]
        return None if None in parts else [value for part in parts for value in part or ()]
    return None


def load_ids(
    examples: Examples, person: Person, check: Callable[[], None], indices: Iterable[int] | None = None
) -> Iterator[Any]:
    """Load all examples, or those at ``indices``, and yield their IDs as ``read_ids`` returns them."""
    failed = indices is not None  # only a whole pass logs a failure
    for index in range(len(examples)) if indices is None else indices:
        check()
        try:
            example = read_example(examples, index)
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            if not failed:
                log_event(log, "example_without_person", logging.WARNING, index=index, raised=_name(error))
            failed = True
            yield UNREADABLE
            continue
        try:
            value = read_id(example, person)
        except Exception as error:  # noqa: BLE001  (its message may quote the example)
            source = "the task's person function" if callable(person) else f"reading the column {person!r}"
            raise ConfigError(
                f"an example has no person ID: {source} raised {_name(error)}",
                hint=f"see index {index}, a {type(example).__name__}; person is a key or attribute of each example, a "
                "position in it, a function of it, or an attribute of the dataset with one ID per example",
            ) from None
        yield value


def _name(error: Exception) -> str:
    return type(error).__name__


def read_id(example: Any, person: Person) -> Any:
    """Return the ID in one example."""
    if callable(person):
        return person(example)
    if _is_patch_list(example, person):
        [value] = {spell_id(patch[person]): patch[person] for patch in example}.values()  # raises if they differ
        return value
    return example[person] if isinstance(person, int) or isinstance(example, Mapping) else getattr(example, person)


def _is_patch_list(example: Any, person: Person | None) -> bool:
    """Return whether an example is a list of mappings, as MONAI's random crops make of one scan."""
    return isinstance(person, str) and type(example) is list and all(isinstance(one, Mapping) for one in example)


@dataclass(frozen=True, slots=True)
class CollateWithoutPerson:
    """A collate function that first removes the person ID from examples that are mappings, tuples or lists."""

    collate: Collate
    column: str | int

    def __call__(self, examples: Any) -> Any:
        is_list = isinstance(examples, list)  # a dataset's __getitems__ may return anything
        return self.collate([remove_person(one, self.column) for one in examples] if is_list else examples)


def remove_person(example: Any, person: Person | None) -> Any:
    """Return an example without the key or position of its person ID."""
    if _is_patch_list(example, person):
        return [remove_person(patch, person) for patch in example]
    if isinstance(person, str | int) and isinstance(example, Mapping) and person in example:
        return {key: value for key, value in example.items() if key != person}
    if isinstance(person, int) and isinstance(example, tuple | list):
        kept = list(example)
        del kept[person]
        return tuple(kept) if isinstance(example, tuple) else kept
    return example


def hide_person(collate: Collate, person: Person | None) -> Collate:
    """Return the collate function for a task that names a person by column. A model then never sees the IDs."""
    if person is None or callable(person) or isinstance(collate, CollateWithoutPerson):
        return collate
    return CollateWithoutPerson(collate, person)
