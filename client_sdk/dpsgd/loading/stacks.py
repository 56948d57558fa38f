"""Stack batches of one along a new first dimension."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor

from ...training.batch_types import describe_batch, map_batch


def is_dense(value: Any) -> bool:
    """Return whether a value is an ordinary tensor, which loses nothing when it is stacked."""
    return type(value) is Tensor and value.layout == torch.strided and not (value.is_nested or value.is_quantized)


def list_stackable(singles: Sequence[Any], describe: Callable[[Any], Hashable] | None = None) -> list[list[int]]:
    """Return the places of the batches that differ only in their tensors' values and their strings.

    ``describe`` replaces that rule. It returns what must be equal for a leaf, or None if the leaf cannot be joined.
    """
    rule = describe or _describe
    groups: dict[Hashable, list[int]] = {}
    for place, single in enumerate(singles):
        groups.setdefault(describe_batch(lambda leaf: rule(leaf) or object(), single), []).append(place)
    return list(groups.values())


def stack(singles: Sequence[Any]) -> Any:
    """Copy one group of ``list_stackable`` into a stack. Raise TypeError for a value of an unknown type."""
    return map_batch(_stack_leaves, *singles)


def _stack_leaves(*leaves: Any) -> Any:
    if _describe(leaves[0]) is None:
        raise TypeError(f"the batch holds a {type(leaves[0]).__name__} that is not a plain, dense tensor")
    return torch.stack(leaves) if isinstance(leaves[0], Tensor) else leaves[0]


def _describe(leaf: Any) -> Hashable | None:
    if is_dense(leaf):
        return leaf.shape, leaf.dtype, leaf.device
    if isinstance(leaf, str):
        return "any string"
    if leaf is None or type(leaf) in (bool, int, float):
        return repr(leaf)
    return None
