"""The class names that a dataset stores, and a collate function that gives its targets other numbers."""

from __future__ import annotations

import copy
from collections.abc import Mapping, MutableMapping, Sequence
from dataclasses import dataclass, replace
from numbers import Integral
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset

from ...core.class_names import Names, are_placeholders
from ...errors import ConfigError
from ..class_numbering import StoredNames
from .loading import Collate

TARGET_KEYS = ("labels", "label", "targets", "target", "y")
MAX_DEPTH = 16  # of nested datasets
MAX_CLASSES = 1 << 20
FILES_CHECKED = 256


def find_stored_names(dataset: Any, depth: int = 0) -> StoredNames | None:
    """Return the names by which a dataset numbers its targets, or None if it states none. No example is read."""
    if dataset is None or depth > MAX_DEPTH:
        return None
    if _has_own_numbers(dataset):
        return None
    names = _read_attributes(dataset) or _read_features(dataset)
    if not are_placeholders(names):
        return StoredNames(names)
    inner = [getattr(dataset, name, None) for name in ("dataset", "subset", "own")]
    if isinstance(dataset, ConcatDataset):
        inner = list(dataset.datasets)
    found = list(dict.fromkeys(filter(None, (find_stored_names(one, depth + 1) for one in inner))))
    if not found:
        return None
    if len(found) > 1:
        return StoredNames(found[0].names, is_certain=False, is_consistent=False)
    if getattr(type(dataset), "__getitem__", None) in (Subset.__getitem__, ConcatDataset.__getitem__):
        return found[0]
    if getattr(dataset, "keeps_targets", False):
        return found[0]
    return replace(found[0], is_certain=False)


def _has_own_numbers(dataset: Any) -> bool:
    """Return whether the user has renumbered the targets of a dataset like ``ImageFolder``, and left its names."""
    if getattr(dataset, "target_transform", None) is not None:
        return True
    samples, numbers = getattr(dataset, "samples", None), getattr(dataset, "class_to_idx", None)
    if not isinstance(samples, list) or not isinstance(numbers, Mapping):
        return False
    for sample in samples[:: 1 + len(samples) // FILES_CHECKED]:
        if isinstance(sample, tuple) and len(sample) == 2 and isinstance(sample[0], str | PurePath):
            folders = [numbers[part] for part in PurePath(sample[0]).parts if part in numbers]
            if folders and isinstance(sample[1], Integral) and sample[1] not in folders:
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
    if isinstance(batch, MutableMapping):
        keys = [key for key in TARGET_KEYS if isinstance(batch.get(key), Tensor)]
        if len(keys) == 1:
            targets, result = batch[keys[0]], copy.copy(batch)
            has_tokens = getattr(batch.get("input_ids"), "shape", None) == targets.shape
            result[keys[0]] = _renumber(targets, table, has_tokens=has_tokens)
            return result
    if isinstance(batch, list | tuple):
        positions = [index for index, part in enumerate(batch) if index and isinstance(part, Tensor)]
        if len(positions) == 1:
            parts = list(batch)
            parts[positions[0]] = _renumber(parts[positions[0]], table, has_tokens=False)
            return getattr(batch, "_make", type(batch))(parts)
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
