"""Engine for layouts without pipeline parallelism, in which every rank runs all layers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.nn.parallel import DistributedDataParallel

from ...training.trainer import Loss
from ..model.buffers import preserve_buffers
from ..model.proxy import to_scalar_loss
from ..model.randomness import BlockRandomness
from .all_reduce import GradientReducer
from .sharded import LoadedMicroBatch


@dataclass(frozen=True, slots=True)
class SingleStageEngine:
    """An ``Engine`` that accumulates gradients over micro-batches, one at a time.

    Attributes:
        module: The model, which is wrapped in DDP only for PowerSGD.
        step_context: Context for all forward and backward passes of a step.
        forward_context: Context for one forward pass.
        num_averaged: Number of ranks over which DDP or FSDP averages gradients, or 1 if neither is used.
        tp_size: Number of tensor-parallel ranks, which all compute the same loss.
        reducer: Gradient reducer for replicated data parallelism, if used.
    """

    module: nn.Module
    loss: Loss
    randomness: BlockRandomness
    step_context: Callable[[], AbstractContextManager[Any]]
    forward_context: Callable[[], AbstractContextManager[Any]]
    num_averaged: int
    tp_size: int
    reducer: GradientReducer | None

    def run(self, batches: Iterable[LoadedMicroBatch], scale: float, once_per_step: bool) -> Tensor:
        """Run a step's passes. See ``Engine.run``."""
        total = torch.zeros((), dtype=torch.float64)
        remaining = iter(batches)
        loaded: LoadedMicroBatch | None = next(remaining)
        with self.step_context():
            while loaded is not None:
                following = next(remaining, None)
                part = self._forward_backward(loaded, scale, following is None, once_per_step)
                total = total.to(part.device) + part
                loaded = following
        if self.reducer is not None:
            self.reducer.finish()
        return total / self.tp_size

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run an unseeded forward pass. See ``Engine.forward``."""
        self.randomness.begin(None)
        with self.forward_context():
            return self.module(*args, **kwargs)

    def _forward_backward(self, loaded: LoadedMicroBatch, scale: float, is_last: bool, once_per_step: bool) -> Tensor:
        weight = loaded.micro_batch.weight
        if is_last and self.reducer is not None:
            self.reducer.arm()
        self.randomness.begin(loaded.seed)
        keep = nullcontext() if weight else preserve_buffers(self.module)
        with self._sync_context(is_last, once_per_step), keep:
            with self.forward_context():
                value = to_scalar_loss(self.loss(self.module, loaded.batch))
            (value * (weight * scale * self.num_averaged)).backward()  # type: ignore[no-untyped-call]
        return value.detach().double() * weight

    def _sync_context(self, is_last: bool, once_per_step: bool) -> AbstractContextManager[Any]:
        if isinstance(self.module, DistributedDataParallel) and not is_last:
            return self.module.no_sync()
        if isinstance(self.module, FSDPModule):
            self.module.set_requires_gradient_sync(is_last or not once_per_step)
            self.module.set_is_last_backward(is_last)
        return nullcontext()
