"""Collate several examples in one call, if that is known to equal the concatenation of their batches of one."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Subset, TensorDataset, default_collate

from ...data.people.columns import CollateWithoutPerson, remove_person
from ...training.batch_types import collate_records
from ...training.class_numbers import RenumberingCollate, renumber_batch
from ...training.loading import Batches, Collate
from ...training.schedule import Indices

_DEFAULTS = (default_collate, collate_records)
_STACKING = (*_DEFAULTS, torch.tensor, torch.stack)


@dataclass(frozen=True, slots=True)
class _Stacking:
    collate: Collate

    def __call__(self, examples: Any) -> Any:
        return self.collate(examples)


def substitute_collate(original: Collate, substitute: Collate) -> Collate:
    """Return a collate function for synthetic examples, with which they take the passes that real ones take."""
    return _Stacking(substitute) if is_stacking(original) else substitute


def is_stacking(collate: Collate) -> bool:
    """Return whether the collate function is known to keep examples separate."""
    while isinstance(collate, CollateWithoutPerson | RenumberingCollate):
        collate = collate.collate
    return isinstance(collate, _Stacking) or collate in _STACKING


def stack_examples(data: Batches, examples: list[Any]) -> Any:
    """Collate examples. Return None if one is an error, raises, or would change the dtype of the others."""
    try:
        if not _have_equal_types(examples):
            return None
        return data.collate(examples)
    except Exception:  # noqa: BLE001  (loading the examples one at a time finds the cause)
        return None


def gather_batch(data: Batches, indices: Indices) -> Any:
    """Copy a batch from the tensors of a ``TensorDataset``, also through ``Subset`` and ``ConcatDataset``.

    Return None for other data, for a custom collate function, and if an example raises.
    """
    try:
        return _gather_collated(data.examples, data.collate, indices)
    except Exception:  # noqa: BLE001  (loading the examples one at a time finds the cause)
        return None


def gather_examples(dataset: Any, indices: Indices) -> list[Any] | None:
    """Return the examples of a list or tuple, also through ``Subset``, or None for other data and for a bad index.

    Reading them runs none of the task's code, so they need no random seeds.
    """
    try:
        while _reads_like(dataset, Subset):
            dataset, indices = dataset.dataset, _look_up(dataset.indices, indices)
        if type(dataset) not in (list, tuple):
            return None
        return [dataset[index] for index in indices.tolist()]
    except (TypeError, IndexError):
        return None


def _gather_collated(dataset: Any, collate: Collate, indices: Indices) -> Any:
    if collate in _DEFAULTS:
        return _gather_columns(dataset, indices)
    if isinstance(collate, CollateWithoutPerson) and collate.collate in _DEFAULTS:
        return remove_person(_gather_columns(dataset, indices), collate.column)
    if not isinstance(collate, RenumberingCollate):
        return None
    batch = _gather_collated(dataset, collate.collate, indices)
    if batch is None:
        return None
    return renumber_batch(batch, collate.table)


def _gather_columns(dataset: Any, indices: Indices) -> list[Tensor] | None:
    if _reads_like(dataset, Subset):
        return _gather_columns(dataset.dataset, _look_up(dataset.indices, indices))
    if _reads_like(dataset, ConcatDataset):
        return _gather_concatenated(dataset, indices)
    if not _reads_like(dataset, TensorDataset):
        return None
    if not all(map(_is_dense, dataset.tensors)):
        return None
    return [tensor.index_select(0, torch.tensor(indices, device=tensor.device)) for tensor in dataset.tensors]


def _look_up(table: Any, indices: Indices) -> Indices:
    """Return the entries of a subset's indices. Raise TypeError unless each selects one row."""
    if type(table) in (Tensor, np.ndarray):
        rows = table[indices].tolist()
    else:
        rows = [table[index] for index in indices.tolist()]
    if not set(map(type, rows)) <= {int, np.int32, np.int64}:
        raise TypeError("the indices of a Subset must be integers")
    return np.array(rows, np.int64)


def _gather_concatenated(dataset: ConcatDataset[Any], indices: Indices) -> list[Tensor] | None:
    starts = [0, *dataset.cumulative_sizes]
    owners = np.searchsorted(dataset.cumulative_sizes, indices, side="right")
    if indices.min() < 0:  # it counts from the end of the last part
        return None
    parts = []
    for owner in np.unique(owners).tolist():
        columns = _gather_columns(dataset.datasets[owner], indices[owners == owner] - starts[owner])
        if columns is None:
            return None
        parts.append(columns)
    if len(set(map(_list_types, parts))) > 1:
        return None
    places = torch.from_numpy(owners.argsort(kind="stable").argsort())
    return [torch.cat(pieces)[places] for pieces in zip(*parts, strict=True)]


def _reads_like(dataset: Any, kind: type) -> bool:
    """Return whether the dataset has the item access of ``kind``, which a subclass may have overridden."""
    names = ("__getitem__", "__getitems__")
    return all(getattr(type(dataset), name, None) is getattr(kind, name, None) for name in names)


def _is_dense(tensor: Any) -> bool:
    return type(tensor) is Tensor and tensor.layout == torch.strided


def _have_equal_types(examples: Sequence[Any]) -> bool:
    """Compare the examples column by column if possible, which is several times faster."""
    kinds = set(map(type, examples))
    if kinds == {Tensor}:
        return len({tensor.dtype for tensor in examples}) == 1
    if kinds == {dict}:
        return len(set(map(tuple, examples))) == 1 and _have_equal_types([tuple(one.values()) for one in examples])
    if kinds in ({tuple}, {list}):
        return len(set(map(len, examples))) == 1 and all(map(_have_equal_types, zip(*examples, strict=True)))
    return kinds in ({int}, {float}) or len(set(map(_list_types, examples))) == 1


def _list_types(example: Any) -> Hashable:
    if type(example) is Tensor:
        return example.dtype
    if type(example) in (int, float):
        return type(example).__name__
    if isinstance(example, (tuple, list)):
        return type(example), *map(_list_types, example)
    if isinstance(example, Mapping):
        return tuple((key, _list_types(value)) for key, value in example.items())
    kind: object = getattr(example, "dtype", type(example))
    return kind
