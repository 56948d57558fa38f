"""The structure, types and sizes of an example without its values, and synthetic examples that have them."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from multiprocessing.reduction import ForkingPickler
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor


class Leaf(NamedTuple):
    """A tensor, an array, a list of numbers or a scalar. An integer that equals a size is kept as ``length``."""

    kind: type
    dtype: Any
    shape: tuple[int, ...] = ()
    length: int = 0


class Outline(NamedTuple):
    """The containers of an example, and its leaves in order."""

    structure: Any
    leaves: tuple[Leaf, ...]

    def list_sizes(self) -> set[int]:
        """Return the sizes of all dimensions."""
        return {size for leaf in self.leaves for size in leaf.shape}

    def resize(self, sizes: Mapping[int, int]) -> Outline:
        """Return the outline with some sizes replaced."""
        leaves = (
            Leaf(kind, dtype, tuple(map(sizes.get, shape, shape)), sizes.get(length, length))
            for kind, dtype, shape, length in self.leaves
        )
        return Outline(self.structure, tuple(leaves))

    def build(self, draw: Callable[[int, tuple[int, ...], bool], Any]) -> Any:
        """Return an example. ``draw`` gets a leaf's place and shape and whether it is real, and returns an array."""
        return _build(self.structure, (_make_leaf(leaf, place, draw) for place, leaf in enumerate(self.leaves)))


def read_outline(example: Any) -> Outline | None:
    """Return an example's outline, or None if it holds an object of another type."""
    found: list[tuple[Leaf, Any]] = []
    try:
        structure = _read(example, found)
        _require_picklable(structure)
    except Exception:  # noqa: BLE001  (a nested tensor has no shape, and a task's own containers may raise anything)
        return None
    sizes = {size for leaf, _ in found for size in leaf.shape}
    leaves = (leaf._replace(length=int(value)) if _is_length(leaf, value, sizes) else leaf for leaf, value in found)
    return Outline(structure, tuple(leaves))


@lru_cache(64)
def _require_picklable(structure: Any) -> None:
    ForkingPickler.dumps(structure)  # a worker that cannot send its result, as for a local class, never answers


def _read(value: Any, found: list[tuple[Leaf, Any]]) -> Any:
    kind = type(value)
    if kind in (Tensor, np.ndarray) or isinstance(value, np.number):
        found.append((Leaf(kind, value.dtype, tuple(value.shape)), value))
    elif kind in (int, float, bool, str, type(None)):
        found.append((Leaf(kind, kind), value))
    elif kind is list and set(map(type, value)) in ({int}, {float}):
        found.append((Leaf(list, type(value[0]), (len(value),)), value))
    elif isinstance(value, tuple | list):
        return kind, None, tuple(_read(item, found) for item in value)
    elif isinstance(value, Mapping):
        return dict, tuple(value), tuple(_read(item, found) for item in value.values())
    else:
        raise TypeError(kind)
    return None


def _is_length(leaf: Leaf, value: Any, sizes: set[int]) -> bool:
    return not leaf.shape and leaf.dtype in (int, torch.int64, np.int64) and int(value) in sizes


def _build(structure: Any, leaves: Iterator[Any]) -> Any:
    if structure is None:
        return next(leaves)
    kind, keys, children = structure
    items = [_build(child, leaves) for child in children]
    if keys is not None:
        return dict(zip(keys, items, strict=True))
    return kind(*items) if hasattr(kind, "_fields") else kind(items)


def _make_leaf(leaf: Leaf, place: int, draw: Callable[[int, tuple[int, ...], bool], Any]) -> Any:
    if leaf.kind in (str, type(None)):
        return "" if leaf.kind is str else None
    values = np.array(leaf.length) if leaf.length else draw(place, leaf.shape, "float" in str(leaf.dtype))
    if leaf.kind is Tensor:
        return torch.tensor(values).to(leaf.dtype)
    values = values.astype(leaf.dtype)
    return values[()] if issubclass(leaf.kind, np.ndarray | np.number) else values.tolist()
