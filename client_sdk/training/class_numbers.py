"""The class names that a dataset stores, and a collate function that gives its targets other numbers."""

from __future__ import annotations

import copy
import inspect
from collections.abc import Mapping, MutableMapping, Sequence
from dataclasses import dataclass, replace
from numbers import Integral
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset

from ...core.class_names import Names, are_placeholders
from ...errors import ConfigError
from ..class_numbering import COLUMN, LIST, STATED, StoredNames
from .loading import Collate

TARGET_KEYS = ("labels", "label", "targets", "target", "y")
MAX_DEPTH = 16  # of nested datasets
MAX_CLASSES = 1 << 20

# The datasets of these packages return the numbers that their names imply.
_LIBRARIES = ("torchvision.", "datasets.", "foedus.client_sdk.")
_ACCESSORS = ("__getitem__", "__getitems__", "__iter__")


def find_stored_names(dataset: Any, outer: tuple[int, ...] = ()) -> StoredNames | None:
    """Return the names by which a dataset numbers its targets, or None if it states none. No example is read.

    ``outer`` has the IDs of the datasets that wrap this one.
    """
    if dataset is None or id(dataset) in outer or len(outer) > MAX_DEPTH:
        return None
    stated = inspect.getattr_static(dataset, "targets_match_classes", None)  # not that of a dataset that it wraps
    if stated is False or _has_own_numbers(dataset):
        return None
    stored = _read_own_names(dataset) or _read_inner_names(dataset, (*outer, id(dataset)))
    if stored and stored.is_consistent and stated is True:
        return StoredNames(stored.names, source=STATED)
    return stored


def _read_own_names(dataset: Any) -> StoredNames | None:
    stored = StoredNames(_read_attributes(dataset))
    if not stored.names:
        stored = StoredNames(_read_features(dataset), source=COLUMN)
    elif not isinstance(getattr(dataset, "class_to_idx", None), Mapping):
        stored = replace(stored, source=LIST)
    if are_placeholders(stored.names):
        return None
    return replace(stored, is_certain=_is_from_library(dataset) and getattr(dataset, "target_transform", None) is None)


def _is_from_library(dataset: Any) -> bool:
    """Return whether a known library's code produces the dataset's examples, and none of the user's."""
    modules = [kind.__module__ for kind in type(dataset).__mro__ if not vars(kind).keys().isdisjoint(_ACCESSORS)]
    modules = [module for module in modules if not module.startswith("torch.")]
    return bool(modules) and all(module.startswith(_LIBRARIES) for module in modules)


def _read_inner_names(dataset: Any, outer: tuple[int, ...]) -> StoredNames | None:
    found = [stored for one in _list_inner(dataset) if (stored := find_stored_names(one, outer))]
    if not found:
        return None
    keeps_targets = getattr(type(dataset), "__getitem__", None) in (Subset.__getitem__, ConcatDataset.__getitem__)
    keeps_targets = keeps_targets or getattr(dataset, "keeps_targets", False)
    first = min(found, key=lambda stored: (stored.is_consistent, stored.is_certain, -len(stored.names)))
    if len({stored.names for stored in found}) > 1:
        has_other_classes = len({frozenset(stored.names) for stored in found}) > 1
        if keeps_targets and (has_other_classes or all(stored.has_order for stored in found)):
            return replace(first, is_certain=False, is_consistent=False)
        return replace(first, is_certain=False, is_refuted=True)
    if isinstance(dataset, ConcatDataset) and len(found) < len(dataset.datasets):  # a part has no names
        return replace(first, is_certain=False)
    if keeps_targets:
        return first
    return replace(first, is_certain=False)


def _list_inner(dataset: Any) -> list[Any]:
    """Return the datasets that this one may wrap."""
    if isinstance(dataset, ConcatDataset):
        return list(dataset.datasets)
    inner = [getattr(dataset, name, None) for name in ("dataset", "subset", "own")]
    if _is_from_library(dataset):
        return inner
    for value in getattr(dataset, "__dict__", {}).values():
        has_names = any(hasattr(value, name) for name in ("class_to_idx", "classes", "features"))
        if isinstance(value, Dataset) or (has_names and hasattr(value, "__getitem__")):
            inner.append(value)
    return list({id(one): one for one in inner}.values())


def _has_own_numbers(dataset: Any) -> bool:
    """Return whether the user has renumbered the samples of a dataset like ``ImageFolder``, and left its names."""
    samples, numbers = getattr(dataset, "samples", None), getattr(dataset, "class_to_idx", None)
    if not isinstance(samples, list) or not isinstance(numbers, Mapping):
        return False
    pairs = (sample for sample in samples if isinstance(sample, tuple) and len(sample) == 2)
    paths = {target: path for path, target in pairs if isinstance(target, int | np.integer)}  # one file per class
    for target, path in paths.items():
        if isinstance(path, str | PurePath):
            folders = [numbers[part] for part in PurePath(path).parts if part in numbers]
            if folders and target not in folders:
                return True
    return False


def _read_attributes(dataset: Any) -> Names:
    numbers = getattr(dataset, "class_to_idx", None)
    if isinstance(numbers, Mapping) and numbers:
        if not all(isinstance(number, Integral) and 0 <= int(number) < MAX_CLASSES for number in numbers.values()):
            return ()
        by_number = {int(number): str(name) for name, number in numbers.items()}
        if len(by_number) < len(numbers):  # several folders form one class
            return ()
        return tuple(by_number.get(number, "") for number in range(max(by_number) + 1))
    classes = getattr(dataset, "classes", None)
    if isinstance(classes, np.ndarray):
        classes = classes.tolist()
    # A list of numbers may be the targets that occur, rather than the names of 0, 1 and so on.
    if not isinstance(classes, list | tuple) or not all(isinstance(name, str) for name in classes):
        return ()
    if len(set(classes)) < len(classes):  # the class of each example
        return ()
    return tuple(map(str, classes))


def _read_features(dataset: Any) -> Names:
    """Return the names of the ``ClassLabel`` that a Hugging Face dataset has as its target."""
    features = getattr(dataset, "features", None)
    if not isinstance(features, Mapping):
        return ()
    feature = next((features[key] for key in TARGET_KEYS if key in features), None)
    names = getattr(getattr(feature, "feature", feature), "names", None) or ()
    return tuple(map(str, names))


@dataclass(frozen=True)
class RenumberingCollate:
    """A collate function whose batches have the target ``table[i]`` for class ``i``. ``table`` is a permutation."""

    collate: Collate
    table: tuple[int, ...]

    def __call__(self, examples: list[Any]) -> Any:
        return renumber_batch(self.collate(examples), self.table)


def renumber_batch(batch: Any, table: Sequence[int]) -> Any:
    """Return a copy of a batch with renumbered targets. Raise ConfigError unless it is clear which they are."""
    key = locate_targets(batch)
    if isinstance(batch, MutableMapping):
        result = copy.copy(batch)
        has_tokens = getattr(batch.get("input_ids"), "shape", None) == batch[key].shape
        result[key] = _renumber(batch[key], table, has_tokens=has_tokens)
        return result
    parts = list(batch)
    parts[key] = _renumber(parts[key], table, has_tokens=False)
    return getattr(batch, "_make", type(batch))(parts)


def locate_targets(batch: Any) -> Any:
    """Return the key or position of a batch's targets. Raise ConfigError unless it is clear which they are."""
    keys: Sequence[str | int] = ()
    if isinstance(batch, MutableMapping):
        keys = [key for key in TARGET_KEYS if isinstance(batch.get(key), Tensor)]
    elif isinstance(batch, list | tuple):
        keys = [index for index, part in enumerate(batch) if index and isinstance(part, Tensor)]
    if len(keys) == 1:
        return keys[0]
    raise _unclear_targets()


def _renumber(targets: Tensor, table: Sequence[int], *, has_tokens: bool) -> Tensor:
    numbers_C = torch.tensor(table, device=targets.device)
    has_columns = targets.ndim > 1 and targets.shape[1] > 1
    if has_columns and targets.is_floating_point():  # probabilities, or one column per label
        if targets.shape[1] != len(table):
            raise _unclear_targets()
        return targets.index_select(1, numbers_C.argsort())
    if has_columns and targets.ndim == 2 and not has_tokens:  # a sequence of classes, or one column per label
        raise _unclear_targets()
    indices = targets.long()
    is_class = (indices >= 0) & (indices < len(table))  # other values, such as -100 and 255, mean "ignore"
    if (is_class & (indices != targets)).any():
        raise _unclear_targets()
    return torch.where(is_class, numbers_C[indices.clamp(0, len(table) - 1)].to(targets.dtype), targets)


def _unclear_targets() -> ConfigError:
    return ConfigError(
        "the task numbers its classes differently from the run, and its batches have no targets to renumber",
        hint='use batches of the form (inputs, targets), or mappings with the key "labels"',
    )
