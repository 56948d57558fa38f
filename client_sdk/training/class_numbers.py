"""The class names that a dataset stores, and a collate function that gives its targets other numbers."""

from __future__ import annotations

import copy
import inspect
import os
from collections.abc import Mapping, MutableMapping, Sequence
from contextlib import suppress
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
from .class_numbering import COLUMN, ENCODED, LIST, STATED, StoredNames
from .loading import Collate

TARGET_KEYS = ("labels", "label", "targets", "target", "y")
MAX_DEPTH = 16  # of nested datasets
MAX_CLASSES = 1 << 20

_LIBRARIES = ("torchvision.", "datasets.", "foedus.client_sdk.")
_ACCESSORS = ("__getitem__", "__getitems__", "__iter__")
_COLUMN_DOUBT = "a ClassLabel keeps its names even if Dataset.map or a transform changes the numbers"


def find_stored_names(dataset: Any, outer: tuple[int, ...] = ()) -> StoredNames | None:
    """Return the names by which a dataset numbers its targets, or None if it states none. No example is read.

    ``outer`` has the IDs of the datasets that wrap this one.
    """
    if dataset is None or id(dataset) in outer or len(outer) > MAX_DEPTH:
        return None
    stated = get_statement(dataset)
    if stated is False:
        return None
    if stated and _has_own_numbers(dataset):
        return None
    stored = _read_own_names(dataset) or _read_inner_names(dataset, (*outer, id(dataset)))
    if stored and stored.is_consistent and stated is True:
        return StoredNames(stored.names, source=STATED)
    return stored


def get_statement(dataset: Any) -> Any:
    """Return a dataset's own ``targets_match_classes``, and never that of a dataset that it wraps."""
    return inspect.getattr_static(dataset, "targets_match_classes", None)


def _read_own_names(dataset: Any) -> StoredNames | None:
    if _is_from(dataset, "foedus.") and (names := getattr(dataset, "converted_classes", None)):
        return StoredNames(tuple(names), is_certain=False, source=ENCODED)
    stored = StoredNames(_read_attributes(dataset))
    if not stored.names:
        stored = StoredNames(_read_features(dataset), source=COLUMN)
    elif not isinstance(getattr(dataset, "class_to_idx", None), Mapping):
        stored = replace(stored, source=LIST)
    if are_placeholders(stored.names):
        return None
    if not _is_from(dataset, *_LIBRARIES):
        return replace(stored, is_certain=False, doubt=_doubt_class(dataset))
    if getattr(dataset, "target_transform", None) is not None:
        return replace(stored, is_certain=False, doubt="the dataset has a target_transform")
    if not _is_from(dataset, "torchvision."):
        return replace(stored, doubt=_COLUMN_DOUBT)
    if not _is_from(dataset, "torchvision.datasets.folder", "torchvision.datasets.vision"):
        return replace(stored, doubt="the dataset's targets may have been edited")
    if not _follows_folders(dataset):
        return replace(stored, is_certain=not _has_own_numbers(dataset), doubt="the samples differ from their folders")
    return stored


def _doubt_class(dataset: Any) -> str:
    return f"the dataset class {type(dataset).__name__} may change the targets"


def _is_from(dataset: Any, *packages: str) -> bool:
    """Return whether the code of these packages produces the dataset's examples, and none of the user's."""
    modules = [kind.__module__ for kind in type(dataset).__mro__ if not vars(kind).keys().isdisjoint(_ACCESSORS)]
    modules = [module for module in modules if not module.startswith("torch.")]
    return bool(modules) and all(module.startswith(packages) for module in modules)


def _read_inner_names(dataset: Any, outer: tuple[int, ...]) -> StoredNames | None:
    found = [stored for one in _list_inner(dataset) if (stored := find_stored_names(one, outer))]
    if not found:
        return None
    keeps_targets = getattr(type(dataset), "__getitem__", None) in (Subset.__getitem__, ConcatDataset.__getitem__)
    keeps_targets = keeps_targets or getattr(dataset, "keeps_targets", False)
    first = min(found, key=lambda stored: (stored.is_consistent, stored.is_certain, -len(stored.names)))
    first = replace(first, doubt=max(stored.doubt for stored in found))
    if len({stored.names for stored in found}) > 1:
        first = replace(first, is_certain=False, doubt="the parts of the dataset have different class names")
        has_other_classes = len({frozenset(stored.names) for stored in found}) > 1
        if keeps_targets and (has_other_classes or all(stored.has_order for stored in found)):
            return replace(first, is_consistent=False)
        return replace(first, is_refuted=True)
    if isinstance(dataset, ConcatDataset) and len(found) < len(dataset.datasets):
        return replace(first, is_certain=False, doubt="a part of the ConcatDataset has no class names")
    if not keeps_targets:
        return replace(first, is_certain=False, doubt=_doubt_class(dataset))
    if getattr(type(dataset), "__getitems__", None) not in (None, Subset.__getitems__):
        return replace(first, doubt=_doubt_class(dataset))
    return first


def _list_inner(dataset: Any) -> list[Any]:
    """Return the datasets that this one may wrap."""
    if isinstance(dataset, ConcatDataset):
        return list(dataset.datasets)
    inner = [getattr(dataset, name, None) for name in ("dataset", "subset", "own")]
    if _is_from(dataset, *_LIBRARIES):
        return inner
    for value in getattr(dataset, "__dict__", {}).values():
        has_names = any(hasattr(value, name) for name in ("class_to_idx", "classes", "features"))
        if isinstance(value, Dataset) or (has_names and hasattr(value, "__getitem__")):
            inner.append(value)
    return list({id(one): one for one in inner}.values())


def _has_own_numbers(dataset: Any) -> bool:
    """Return whether the user has renumbered the samples of a dataset like ``ImageFolder``, and left its names."""
    samples = getattr(dataset, "samples", None)
    numbers = getattr(dataset, "class_to_idx", None)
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


def _follows_folders(dataset: Any) -> bool:
    """Return whether every sample of a ``DatasetFolder`` lies in the folder of its target's class."""
    with suppress(AttributeError, LookupError, TypeError, ValueError):
        root = getattr(dataset, "root", "")
        folders = {number: os.path.join(root, name, "") for name, number in dataset.class_to_idx.items()}  # noqa: PTH118
        return all(str(path).startswith(folders[target]) for path, target in getattr(dataset, "samples", ()))
    return False


def list_targets(dataset: Any) -> Any:
    """Return the stored target of each record as an array, without loading an example. It raises if there are none."""
    if isinstance(dataset, Subset):
        return list_targets(dataset.dataset)[list(dataset.indices)]
    if isinstance(dataset, ConcatDataset):
        return np.concatenate([list_targets(part) for part in dataset.datasets])
    if _read_features(dataset):
        key = next(key for key in TARGET_KEYS if key in dataset.features)
        return dataset.with_format("numpy", columns=[key])[:][key]
    return np.asarray([target for _, target in getattr(dataset, "samples", ())] or dataset.targets)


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
