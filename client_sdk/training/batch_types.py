"""Operations on nested batches that keep their types, such as ``BatchEncoding``, dataclasses and named tuples.

torch's pytree functions treat every unregistered class as a leaf, so they miss the tensors in such batches.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Hashable, Mapping, MutableMapping, Sequence
from dataclasses import fields, is_dataclass
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import default_collate

_LEAVES = frozenset({Tensor, int, float, bool, str, type(None)})


def map_batch(function: Callable[..., Any], *batches: Any) -> Any:
    """Apply ``function`` to the corresponding leaves of batches of one structure. The batches are not modified."""
    kind = type(batches[0])
    if kind is Tensor:  # a private step calls these functions for every example, so the usual types come first
        return function(*batches)
    if kind is tuple or kind is list:
        return kind([map_batch(function, *children) for children in zip(*batches, strict=True)])
    if (first := _children(batches[0])) is None:
        return function(*batches)
    children = [first, *map(_children, batches[1:])]
    return _rebuild(batches, {key: map_batch(function, *((each or {})[key] for each in children)) for key in first})


def batch_leaves(batch: Any) -> list[Any]:
    """Return the tensors and other values in a nested batch."""
    if type(batch) in (tuple, list):
        return [leaf for child in batch for leaf in ([child] if type(child) is Tensor else batch_leaves(child))]
    children = _children(batch)
    return [batch] if children is None else [leaf for child in children.values() for leaf in batch_leaves(child)]


def batch_structure(batch: Any) -> Hashable:
    """Return a value that is equal for batches with the same containers and keys."""
    children = _children(batch)
    return None if children is None else (type(batch), *((key, batch_structure(v)) for key, v in children.items()))


def describe_batch(describe: Callable[[Any], Hashable], batch: Any) -> Hashable:
    """Return a value that is equal for batches with the same containers and keys, whose leaves are described alike."""
    if type(batch) in (tuple, list):
        return type(batch), *[describe(one) if type(one) is Tensor else describe_batch(describe, one) for one in batch]
    children = _children(batch)
    if children is None:
        return describe(batch)
    return type(batch), *children, *[describe_batch(describe, child) for child in children.values()]


def to_device(batch: Any, device: torch.device) -> Any:
    """Return a copy of a nested batch with its tensors on ``device``.

    An object with its own ``to`` method, such as a ``PackedSequence`` or a graph, moves itself to a GPU.
    """
    if isinstance(batch, Tensor):
        # A copy from the host is ordered before later kernels, so the host need not wait for it.
        return batch.to(device, non_blocking=batch.device.type == "cpu")
    if device.type != "cpu" and callable(getattr(type(batch), "to", None)):
        clone = copy.copy(batch)  # many such methods work in place
        moved = clone.to(device)
        batch = clone if moved is None else moved
        if not isinstance(batch, Mapping):  # BatchEncoding.to skips nested values
            return batch
    children = _children(batch)
    return batch if children is None else _rebuild([batch], {k: to_device(v, device) for k, v in children.items()})


def collate_records(records: Sequence[Any]) -> Any:
    """Like ``default_collate``, but a field that holds None or a path becomes a list, as one with strings does."""
    try:
        return default_collate(records)  # type: ignore[arg-type]
    except (TypeError, RuntimeError):
        children = [_children(record) or {} for record in records]
        if not all(children) or not any(map(_is_uncollatable, batch_leaves(records))):
            raise
    columns = {key: [one[key] for one in children] for key in children[0]}
    merged = {key: one if any(map(_is_uncollatable, one)) else collate_records(one) for key, one in columns.items()}
    return _rebuild(records, merged)


def _is_uncollatable(value: Any) -> bool:
    return value is None or isinstance(value, PurePath)


def has_subclass(value: Any) -> bool:
    """Return whether a value is a tensor whose subclass adds only Python behaviour, as MONAI's ``MetaTensor`` does."""
    kind = type(value)
    if kind is Tensor or not issubclass(kind, Tensor) or issubclass(kind, torch.nn.Parameter):
        return False
    return kind.__torch_dispatch__ is Tensor.__torch_dispatch__


def remove_subclass(value: Any) -> Any:
    """Return a plain view of such a tensor, and any other value as it is."""
    return value.as_subclass(Tensor) if has_subclass(value) else value


def copy_leaf(value: Any) -> Any:
    """Return a deep copy. ``copy.deepcopy`` rejects many tensor subclasses, and their ``clone`` gives a view."""
    if not has_subclass(value):
        return copy.deepcopy(value)
    plain = remove_subclass(value)
    clone = Tensor._make_subclass(type(value), torch.empty_like(plain))
    with torch._C.DisableTorchFunctionSubclass():
        clone.copy_(plain)
    vars(clone).update(copy.deepcopy(vars(value)))
    return clone


def _children(batch: Any) -> dict[Any, Any] | None:
    """Return the contents of a container by key, or None for a leaf."""
    if type(batch) in _LEAVES or isinstance(batch, Tensor):
        return None
    if isinstance(batch, (tuple, list)):
        return dict(enumerate(batch))
    if isinstance(batch, Mapping):
        return dict(batch.items())
    if isinstance(batch, SimpleNamespace):
        return dict(vars(batch))
    if is_dataclass(batch) and not isinstance(batch, type):
        declared = {field.name: getattr(batch, field.name) for field in fields(batch) if hasattr(batch, field.name)}
        return declared | getattr(batch, "__dict__", {})
    return None


def _rebuild(batches: Sequence[Any], children: dict[Any, Any]) -> Any:
    """Return a container like the first of ``batches`` that holds ``children``."""
    kind = type(batches[0])
    if isinstance(batches[0], Mapping):
        return children if kind is dict else _rebuild_mapping(batches, children)
    if isinstance(batches[0], (tuple, list)):
        return kind(*children.values()) if hasattr(kind, "_fields") else kind(children.values())
    clone = copy.copy(batches[0])
    for name, value in children.items():
        object.__setattr__(clone, name, value)  # the dataclass may be frozen
    return clone


def _rebuild_mapping(batches: Sequence[Any], children: dict[Any, Any]) -> Any:
    first = batches[0]
    try:
        if not isinstance(first, MutableMapping):
            return type(first)(children)
        clone = copy.copy(first)
    except (TypeError, KeyError):  # KeyError: __getattr__ is __getitem__, which copy does not expect
        return type(first)(children) if isinstance(first, dict) else children
    attributes = getattr(clone, "__dict__", {})
    for name, value in attributes.items():
        if name in children and value is first[name]:  # an attribute that mirrors a key
            attributes[name] = children[name]
        elif isinstance(value, dict) and value.keys() == children.keys():  # the storage, which a shallow copy shares
            attributes[name] = copy.copy(value)
        elif not all(_is_same(value, vars(other).get(name)) for other in batches[1:]):
            attributes[name] = None  # it describes only the first of the merged batches
    for key, value in children.items():
        clone[key] = value
    return clone


def _is_same(one: Any, other: Any) -> bool:
    return one is other or (isinstance(one, (str, int, float)) and type(one) is type(other) and one == other)
