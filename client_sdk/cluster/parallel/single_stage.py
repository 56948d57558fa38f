"""Engine for layouts without pipeline parallelism, in which every rank runs all layers."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule, register_fsdp_forward_method
from torch.nn.parallel import DistributedDataParallel

from ...training.loss_weights import BatchMean
from ...training.trainer import Loss
from ..communication import Communication
from ..mesh import Mesh
from ..model.buffers import preserve_buffers
from ..model.proxy import to_scalar_loss
from ..model.randomness import BlockRandomness
from .all_reduce import GradientReducer
from .fsdp import compress_reduce_scatter, keep_weights_gathered
from .gradient_norm import local_gradients
from .sharded import LoadedMicroBatch

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class SingleStageEngine:
    """An ``Engine`` that accumulates gradients over micro-batches, one at a time.

    Attributes:
        module: The model, which is wrapped in DDP only for PowerSGD.
        step_context: Context for all forward and backward passes of a step.
        forward_context: Context for one forward pass.
        num_averaged: Number of ranks over which DDP or FSDP averages gradients, or 1 if neither is used.
        reducer: Gradient reducer for replicated data parallelism, if used.
    """

    module: nn.Module
    loss: Loss
    randomness: BlockRandomness
    step_context: Callable[[], AbstractContextManager[Any]]
    forward_context: Callable[[], AbstractContextManager[Any]]
    num_averaged: int
    mesh: Mesh
    device: torch.device
    reducer: GradientReducer | None

    def __post_init__(self) -> None:
        if isinstance(self.module, FSDPModule):
            vars(self.module)["_foedus_call"] = lambda function: function(self.module)
            register_fsdp_forward_method(self.module, "_foedus_call")

    def run(self, batches: Iterable[LoadedMicroBatch], scale: float, communication: Communication) -> Tensor:
        """Run a step's passes. See ``Engine.run``."""
        layout = self.mesh.layout
        sum_over_replicas = partial(dist.all_reduce, group=self.mesh.dp_group) if layout.dp > 1 else None
        mean = BatchMean(self.device, sum_over_replicas)
        remaining = iter(batches)
        loaded: LoadedMicroBatch | None = next(remaining)
        if self.reducer is not None:
            self.reducer.compress = communication.compress
        with (
            self.step_context(),
            keep_weights_gathered(self.module, communication.keep_weights),
            compress_reduce_scatter([self.module], communication.compress),
        ):
            while loaded is not None:
                following = next(remaining, None)
                self._forward_backward(loaded, mean, scale, following is None, communication)
                loaded = following
        if self.reducer is not None:
            self.reducer.finish()
        return mean.finish(local_gradients(self.module.parameters()), sum_over_replicas) / layout.num_ranks

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run an unseeded forward pass. See ``Engine.forward``."""
        return self.evaluate(lambda model, _loss: model(*args, **kwargs))

    def evaluate(self, measure: Callable[[Any, Loss], T]) -> T:
        """Call ``measure`` with the model itself. See ``Engine.evaluate``."""
        self.randomness.begin(None)
        with self.forward_context():
            return self.call(lambda model: measure(model, self.loss))

    def call(self, function: Callable[[nn.Module], T]) -> T:
        """Return ``function(model)``, which FSDP and DDP treat as a forward pass, whatever methods it calls."""
        if isinstance(self.module, DistributedDataParallel):
            return self.module(function)  # type: ignore[no-any-return]
        return vars(self.module).get("_foedus_call", lambda _: function(self.module))(function)  # type: ignore[no-any-return]

    def _forward_backward(
        self, loaded: LoadedMicroBatch, mean: BatchMean, scale: float, is_last: bool, communication: Communication
    ) -> None:
        size, fraction = loaded.micro_batch.size, loaded.micro_batch.weight
        if is_last and self.reducer is not None:
            self.reducer.arm()
        self.randomness.begin(loaded.seed)
        keep = nullcontext() if fraction else preserve_buffers(self.module)
        with self._sync_context(is_last, communication), keep:
            with self.forward_context():
                value = self.call(lambda model: to_scalar_loss(self.loss(model, loaded.batch)))
            (mean.weigh(value, size, fraction) * (scale * self.num_averaged)).backward()  # type: ignore[no-untyped-call]

    def _sync_context(self, is_last: bool, communication: Communication) -> AbstractContextManager[Any]:
        if isinstance(self.module, DistributedDataParallel) and not is_last:
            return self.module.no_sync()
        if isinstance(self.module, FSDPModule):
            self.module.set_requires_gradient_sync(is_last or not communication.once_per_step)
            self.module.set_reshard_after_backward(is_last or not communication.keep_weights)
            self.module.set_is_last_backward(is_last)
        return nullcontext()
