"""Accumulate the clipped gradients of one DP-SGD step, in one process or on one rank of a cluster."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping
from functools import partial

import torch
from torch import Tensor, nn

from ..training.batch_types import map_batch
from .clipping import ClipBound, ClippedSums
from .hooks import UnbatchableError
from .losses import Losses
from .model_state import ModelState, frozen_statistics
from .sampling import MicroBatch


def split_examples(part: MicroBatch) -> list[MicroBatch]:
    """Split a micro-batch into single examples, whose seeds are as secret as its own."""
    if part.size <= 1:
        return [part]

    def row(index: int, leaf: object) -> object:
        return leaf[index : index + 1] if isinstance(leaf, Tensor) else leaf

    seeds = [int.from_bytes(hashlib.sha256(f"{part.seed}/{index}".encode()).digest()) for index in range(part.size)]
    return [
        MicroBatch(map_batch(partial(row, index), part.batch), 1, seed, part.members[index : index + 1])
        for index, seed in enumerate(seeds)
    ]


def accumulate(
    model: nn.Module,
    losses: Losses,
    parameters: Mapping[str, Tensor],
    parts: Iterable[MicroBatch],
    clip: Callable[[MicroBatch, ClipBound], ClippedSums],
    bound: ClipBound,
    *,
    writes_frozen: bool = True,
    split: Callable[[MicroBatch], Iterable[MicroBatch]] = split_examples,
) -> tuple[dict[str, Tensor], Tensor]:
    """Clip every micro-batch starting from the same model state.

    A micro-batch whose gradients cannot be attributed to its examples is ``split`` and clipped again.

    Returns:
        The sums, shaped like ``parameters``, and the number of gradients that were within the bound. Both stay on the
        device.

    Raises:
        ConfigError: the model writes state that cannot be restored.
    """
    sums = {
        name: torch.zeros_like(p, dtype=torch.promote_types(p.dtype, torch.float32)) for name, p in parameters.items()
    }
    within = torch.zeros((), dtype=torch.int64, device=next(iter(sums.values())).device)

    def add(part: MicroBatch) -> None:
        try:
            clipped = clip(part, bound)
        finally:
            state.restore()
        within.add_((clipped.norms_B[: part.size] <= bound.clip_norm).sum())  # norms_B: one norm per example
        for name, value in clipped.sums.items():
            sums[name] += value

    with frozen_statistics(model):
        state = ModelState(model, losses.loss, losses.example_losses, writes_frozen=writes_frozen)
        for part in parts:
            try:
                add(part)
            except UnbatchableError:
                for single in split(part):
                    add(single)
        state.verify()
    return sums, within
