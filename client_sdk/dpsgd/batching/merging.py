"""Join loaded micro-batches into one stack for each shape. Padding makes sequences alike."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from ...training.batch_types import batch_leaves, map_batch
from ..loading.outline import Outline
from ..loading.sampling import MicroBatch
from ..loading.stacks import is_dense, list_stackable
from ..passes.fixed import Stack
from ..passes.slots import draw_slots


def can_stack(part: MicroBatch) -> bool:
    """Return whether all tensors of a micro-batch are ordinary ones. Any other has a single example."""
    return all(is_dense(leaf) for leaf in batch_leaves(part.batch) if isinstance(leaf, Tensor))


def stack_parts(parts: Sequence[MicroBatch], pad: Callable[[Any, Outline], Any], key: int) -> Iterator[Stack]:
    """Yield the examples in as few stacks as their shapes allow. ``key`` seeds their draws of a slot."""
    stacks = []
    for part in parts:
        stacked = select_rows(part.batch, None) if part.size == 1 else part.batch
        stacks.append(pad(stacked, part.outline) if part.outline else stacked)
    for places in list_stackable([select_rows(stacked, 0) for stacked in stacks]):
        joined = stacks[places[0]] if len(places) == 1 else map_batch(_join, *(stacks[place] for place in places))
        members = [member for place in places for member in parts[place].members]
        seeds = [seed for place in places for seed in parts[place].seeds or [parts[place].seed]]
        yield Stack(joined, members, seeds, draw_slots(key, members))


def select_rows(batch: Any, index: Any) -> Any:
    """Index each tensor of a batch."""
    return map_batch(lambda leaf: leaf[index] if isinstance(leaf, Tensor) else leaf, batch)


def _join(*leaves: Any) -> Any:
    return torch.cat(leaves) if isinstance(leaves[0], Tensor) else leaves[0]
