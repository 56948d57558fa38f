"""The passes of a step where every rank runs the model from end to end: replicas, sharded weights, shared layers."""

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
    """An ``Engine``: one micro-batch after the other, forward and backward.

    Attributes:
        module: what is called: the model, sharded or not, or DDP around it under PowerSGD.
        loss: the task's.
        randomness: of the model's blocks.
        around: the context of a whole step's passes.
        inside: the context of one forward pass.
        num_averaged: over how many ranks DDP or FSDP average the gradients; 1 where they are summed, or stay.
        num_same: how many ranks share a replica, and so compute the same loss.
        exchange: what sums them instead, if anything does.
    """

    module: nn.Module
    loss: Loss
    randomness: BlockRandomness
    step_context: Callable[[], AbstractContextManager[Any]]
    forward_context: Callable[[], AbstractContextManager[Any]]
    num_averaged: int
    tp_size: int
    reducer: GradientReducer | None

    def run(self, works: Iterable[LoadedMicroBatch], scale: float, once_per_step: bool) -> Tensor:
        """As ``Engine.run``."""
        total = torch.zeros((), dtype=torch.float64)
        waiting = iter(works)
        work: LoadedMicroBatch | None = next(waiting)
        with self.step_context():
            while work is not None:
                following = next(waiting, None)
                part = self._pass(work, scale, following is None, once_per_step)
                total = total.to(part.device) + part
                work = following
        if self.reducer is not None:
            self.reducer.finish()
        return total / self.tp_size

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """As ``Engine.forward``."""
        self.randomness.begin(None)
        with self.forward_context():
            return self.module(*args, **kwargs)

    def _pass(self, work: LoadedMicroBatch, scale: float, is_last: bool, once_per_step: bool) -> Tensor:
        weight = work.micro_batch.weight
        if is_last and self.reducer is not None:
            self.reducer.arm()
        self.randomness.begin(work.seed)
        keep = nullcontext() if weight else preserve_buffers(self.module)
        with self._synchronized(is_last, once_per_step), keep:
            with self.forward_context():
                value = to_scalar_loss(self.loss(self.module, work.batch))
            (value * (weight * scale * self.num_averaged)).backward()  # type: ignore[no-untyped-call]
        return value.detach().double() * weight

    def _synchronized(self, is_last: bool, once_per_step: bool) -> AbstractContextManager[Any]:
        if isinstance(self.module, DistributedDataParallel) and not is_last:
            return self.module.no_sync()
        if isinstance(self.module, FSDPModule):
            self.module.set_requires_gradient_sync(is_last or not once_per_step)
            self.module.set_is_last_backward(is_last)
        return nullcontext()
