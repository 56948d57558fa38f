"""Accumulate the clipped gradients of one DP-SGD step, in one process or on one rank of a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor, nn

from .clipping import ClipBound, ClippedSums
from .losses import Losses
from .model_state import ModelState, frozen_statistics
from .sampling import MicroBatch


def accumulate(
    model: nn.Module,
    losses: Losses,
    parameters: Mapping[str, Tensor],
    parts: Iterable[MicroBatch],
    clip: Callable[[MicroBatch, ClipBound], ClippedSums],
    bound: ClipBound,
) -> tuple[dict[str, Tensor], int]:
    """Clip every micro-batch starting from the same model state.

    Returns:
        The sums, shaped like ``parameters``, and the number of gradients that were within the bound.

    Raises:
        ConfigError: the model writes state that cannot be restored.
    """
    sums = {
        name: torch.zeros_like(p, dtype=torch.promote_types(p.dtype, torch.float32)) for name, p in parameters.items()
    }
    within = 0
    with frozen_statistics(model):
        state = ModelState(model, losses.loss, losses.example_losses)
        for part in parts:
            clipped = clip(part, bound)
            state.restore()
            within += int((clipped.norms_B[: part.size] <= bound.clip_norm).sum())  # norms_B: one norm per example
            for name, value in clipped.sums.items():
                sums[name] += value
        state.verify()
    return sums, within
