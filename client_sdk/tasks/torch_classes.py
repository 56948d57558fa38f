"""The class names of a PyTorch task: reading them from its module and data, and applying those of a run."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader

from ...core.class_names import Names, are_indices, are_placeholders, get_run_labels, locate_names, validate_names
from ...errors import ConfigError
from ..class_numbering import CONFLICT, DeclaredNames, StoredNames, check_against_model, compare_set
from ..held_out.seed import SPLIT_SEED
from ..training.class_numbers import RenumberingCollate, find_stored_names, locate_targets, renumber_batch
from ..training.loading import Batches
from ..training.rng import isolated_randomness

BATCHES_TRIED = 8  # so that one unreadable record does not decide
TARGETS_CHECKED = 256

_declared: ContextVar[DeclaredNames | None] = ContextVar("foedus_declared_names", default=None)


def validate_labels(labels: Any, task: str) -> Names:
    """Return a task's ``labels`` as strings, or raise ConfigError."""
    if isinstance(labels, str | set | frozenset | dict) or not isinstance(labels, Iterable):  # a set has no order
        raise ConfigError(
            f"task {task!r} has labels of type {type(labels).__name__}, expected a list of class names",
            hint='pass, for example, labels=["benign", "malignant"]',
        )
    names = validate_names([str(label) for label in labels])
    if len(set(names)) < len(names):
        raise ConfigError(f"task {task!r} lists a class twice in labels")
    return names


def describe_outputs(module: nn.Module) -> DeclaredNames:
    """Return the module's ``id2label`` if it suits the last layer, and the number of classes of that layer."""
    layers = [layer for layer in module.modules() if isinstance(layer, nn.Linear | nn.modules.conv._ConvNd)]
    widths = [layer.out_features if isinstance(layer, nn.Linear) else layer.out_channels for layer in layers]
    id2label = getattr(_find_config(module), "id2label", {})
    names = tuple(str(id2label[number]) for number in sorted(id2label))
    if not are_placeholders(names) and len(names) in widths[-2:]:  # a detector's last layer predicts boxes
        return DeclaredNames(names, num_classes=len(names))
    if not widths:
        return DeclaredNames()
    return DeclaredNames(num_classes=max(widths[-1], 2))  # one logit separates two classes


def name_outputs(module: Any, labels: Names, warn: Callable[[str], None]) -> None:
    """Write a model's class names to the config of the module that holds its weights."""
    config = _find_config(module)
    if not labels or config is None or len(config.id2label) != len(labels):
        return
    own = tuple(str(config.id2label[number]) for number in sorted(config.id2label))
    if not are_placeholders(own) and None in locate_names(own, labels):
        if are_indices(labels):
            return
        warn("the export has the class names of the trained model, which differ from the task's id2label")
    config.id2label = dict(enumerate(labels))
    config.label2id = {name: number for number, name in enumerate(labels)}


def read_sets(declared: DeclaredNames, *functions: Callable[[], Any]) -> list[tuple[Any, StoredNames | None]]:
    """Return the result of each data function that gives a set, with its names."""
    sets = []
    for function in functions:
        with suppress(Exception, SystemExit):  # an operator may have no data, and at a site the job reports the error
            if (data := function()) is not None:
                sets.append((data, _read_names(data, declared)))
    return sets


def _read_names(data: Any, declared: DeclaredNames) -> StoredNames | None:
    if isinstance(data, DataLoader):
        data = data.dataset
    return check_against_model(find_stored_names(data), declared)


def refute_names(
    sets: list[tuple[Any, StoredNames | None]], open_set: Callable[[Any], Batches], num_classes: int
) -> tuple[StoredNames | None, ...]:
    """Return the names of the sets, as refuted ones where the targets show that they already have other numbers.

    A small set may lack the class that shows it, so a finding also applies to the other set, unless that is certain.
    """
    found = [stored is not None and _has_unnamed_target(data, stored, open_set, num_classes) for data, stored in sets]
    result: list[StoredNames | None] = []
    for (_, stored), is_refuted in zip(sets, found, strict=True):
        if stored and (is_refuted or (any(found) and not stored.is_certain)):
            result.append(replace(stored, is_refuted=True))
        else:
            result.append(stored)
    return tuple(result)


def _has_unnamed_target(data: Any, stored: StoredNames, open_set: Callable[[Any], Batches], num_classes: int) -> bool:
    """Return whether a sample of the examples has a class number beyond the dataset's names."""
    if isinstance(data, ConcatDataset) and not stored.is_consistent:  # each part has its own names
        parts = [(part, find_stored_names(part)) for part in data.datasets]
        return any(_has_unnamed_target(part, own, open_set, num_classes) for part, own in parts if own)
    if len(stored.names) >= num_classes:
        return False
    with isolated_randomness(SPLIT_SEED, torch.device("cpu")), suppress(Exception):
        batches = open_set(data)
        size = len(batches.examples)
        for index in range(size - 1, -1, -1 - size // TARGETS_CHECKED):  # folders are sorted, so the last one counts
            with suppress(Exception):
                batch = batches.collate([batches.examples[index]])
                targets = batch[locate_targets(batch)]
                if ((targets >= len(stored.names)) & (targets < num_classes)).any():
                    return True
    return False


def can_renumber(batches: Batches, num_classes: int) -> bool:
    """Return whether the targets of these batches can be found. An empty set has none to change."""
    if _has_ready_batches(batches):
        return False
    with isolated_randomness(SPLIT_SEED, torch.device("cpu")), suppress(Exception):
        draws = list(itertools.islice(batches.draws(), BATCHES_TRIED))
        for draw in draws:
            with suppress(Exception):
                renumber_batch(batches.load(draw), range(num_classes))
                return True
        return not draws
    return False


@contextmanager
def use_declared_names(declared: DeclaredNames | None) -> Iterator[None]:
    """Supply a task's declared names within the block, for a rank that must not build the whole model."""
    token = _declared.set(declared)
    try:
        yield
    finally:
        _declared.reset(token)


def find_table(data: Any, declare: Callable[[], DeclaredNames]) -> tuple[int, ...]:
    """Return the run's number for each class of a task's data, or () if they agree. Raise ConfigError if unclear."""
    declared = _declared.get() or declare()
    stored = _read_names(data, declared)
    numbering = compare_set(get_run_labels(), declared, stored)
    if stored and not stored.is_certain:  # the review decides, since it also reads targets
        return numbering.table
    if numbering.status == CONFLICT:
        raise ConfigError(
            "the task's classes cannot be matched with the run's class names",
            hint="list the classes of all sites as labels=[...] in the task, and name them alike in the data",
        )
    return numbering.table


def renumber(batches: Batches, table: tuple[int, ...]) -> Batches:
    """Return batches whose targets follow ``table``, or raise ConfigError."""
    if not table:
        return batches
    if _has_ready_batches(batches):
        raise ConfigError(
            "the task numbers its classes differently from the run, and its dataset forms the batches itself",
            hint="let the dataset yield single examples, or number the classes like the run",
        )
    return replace(batches, collate=RenumberingCollate(batches.collate, table))


def _has_ready_batches(batches: Batches) -> bool:
    return batches.order is not None and batches.order.is_stream and batches.order.batched


def _find_config(module: Any) -> Any:
    """Return the config of the outermost transformers model that has a head with classes, if any."""
    for inner in module.modules():
        config = vars(inner).get("config")
        kinds = " ".join(kind.__name__ for kind in type(inner).__mro__)
        has_head = inner is module or "Classif" in kinds or "Segmentation" in kinds
        if has_head and isinstance(getattr(config, "id2label", None), dict):
            return config
    return None
