"""Join the micro-batches of one physical batch, which workers have loaded in pieces or which padding makes alike."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ...training.batch_types import batch_leaves, map_batch
from ..loading.sampling import MicroBatch, describe_row
from ..vmap.group import is_dense
from ..vmap.stacks import list_stackable
from .padding import Padding


def merge_parts(loaded: Sequence[MicroBatch], padding: Padding | None, limit: int) -> Iterator[MicroBatch]:
    """Yield the examples in as few micro-batches as their shapes allow."""
    parts: list[MicroBatch] = []
    for part in loaded:
        if all(is_dense(leaf) for leaf in batch_leaves(part.batch) if isinstance(leaf, Tensor)):
            parts.append(part)
        else:
            yield part
    stacks, padded = [], set()
    for place, part in enumerate(parts):
        stacks.append(_select(part.batch, None if part.size == 1 else ... if part.seeds else (slice(None), None)))
        if padding and part.outline and (longer := padding.pad(stacks[-1], part.outline)) is not None:
            stacks[-1] = longer
            padded.add(place)
    firsts = [_select(stacked, 0) for stacked in stacks]
    for places in list_stackable(firsts, describe_row if parts and not parts[0].seeds else None):
        if len(places) == 1 and not padded.issuperset(places):
            yield parts[places[0]]
            continue
        joined = map_batch(_join, *(stacks[place] for place in places))
        members = [member for place in places for member in parts[place].members]
        seeds = [seed for place in places for seed in parts[place].seeds or [parts[place].seed] * parts[place].size]
        size = limit if padded.isdisjoint(places) else -(-limit // 2)  # the limit was found without padding
        for start in range(0, len(members), size):
            rows = slice(start, start + size)
            count, is_mapped = len(members[rows]), bool(parts[0].seeds)
            batch = _select(joined, start if count == 1 else rows if is_mapped else (rows, 0))
            yield MicroBatch(batch, count, seeds[start], members[rows], seeds=seeds[rows] if is_mapped else ())


def _select(batch: Any, index: Any) -> Any:
    return map_batch(partial(_select_leaf, index), batch)


def _select_leaf(index: Any, leaf: Any) -> Any:
    return leaf[index] if isinstance(leaf, Tensor) else leaf


def _join(*leaves: Any) -> Any:
    return torch.cat(leaves) if isinstance(leaves[0], Tensor) else leaves[0]
