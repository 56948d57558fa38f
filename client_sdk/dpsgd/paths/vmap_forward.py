"""The forward pass of examples that are kept apart, under ``vmap`` or alone."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from ...training.batch_types import to_device
from ..loss.losses import Losses
from ..vmap.group import get_group
from ..vmap.randomness import ExampleRandomness
from ..vmap.recurrent import RecurrentLayers
from ..vmap.stacks import stack


class _Runner(Protocol):
    def forward(self, losses: Losses, batch: Any, size: int) -> Tensor: ...


def forward_apart(
    runner: _Runner, losses: Losses, batch: Any, seeds: Sequence[int] | Tensor, device: torch.device
) -> Tensor:
    """Return the loss that each example has alone, [B].

    ``batch`` is a batch of one, or a stack of several, which needs an open group. Each example has one of ``seeds``.
    """

    # A cached pass has no model here. It must not get padded tensors in place of those that were recorded.
    model = getattr(runner, "model", None)
    is_recurrent = model is not None and any(isinstance(module, nn.RNNBase) for module in model.modules())

    def compute(single: Any) -> Tensor:
        with ExampleRandomness(seeds), RecurrentLayers() if is_recurrent else nullcontext():
            return runner.forward(losses, single, 1).reshape(())

    group = get_group()
    if group is None:
        return compute(to_device(batch, device))[None]
    if group.size == 1:
        batch = stack([batch])
    losses_B: Tensor = group.map(compute, to_device(batch, device))
    return losses_B
