"""Gradient compression between replicas: half precision or PowerSGD."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import GradBucket
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from ...config.cluster import ClusterSettings

POWERSGD_RANK = 2
# Prevents division by zero when orthogonalising the zero gradient of an unused parameter.
POWERSGD_EPSILON = 1e-30
# Noise added to the warm-start matrix Q, which would otherwise stay zero after such a step.
POWERSGD_JITTER = 1e-15
_HALF_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}


def reduce_dtype(settings: ClusterSettings) -> torch.dtype | None:
    """Return the dtype for gradient reduction, or None to use the gradients' own."""
    return _HALF_DTYPES.get(settings.compression)


def compress_gradients(gradients: Tensor) -> Tensor:
    """Round float32 gradients to bfloat16, and return others unchanged.

    Unlike float16, bfloat16 has the range of float32, so neither large sums overflow nor small gradients vanish.
    """
    return gradients.to(torch.bfloat16) if gradients.dtype == torch.float32 else gradients


@dataclass(frozen=True, slots=True)
class CastingReduceScatter:
    """A blocking reduce-scatter for FSDP2's ``set_custom_reduce_scatter``, which can compress the gradients.

    FSDP's own ``reduce_dtype`` cannot change during training, and would also round the gradients that it accumulates.
    """

    compress: bool

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, op: Any) -> None:
        sent = compress_gradients(input_tensor) if self.compress else input_tensor
        received = output_tensor if sent is input_tensor else torch.empty_like(output_tensor, dtype=sent.dtype)
        # torch 2.13 renamed this function.
        reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
        reduce_scatter(received, sent, op=op, group=group)
        output_tensor.copy_(received)


class _Caller(nn.Module):
    """Module whose forward pass applies a function to the model, so that DDP sees every use of the model."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, function: Callable[[nn.Module], Any]) -> Any:
        return function(self.model)


def apply_powersgd(module: nn.Module, group: dist.ProcessGroup) -> tuple[DistributedDataParallel, PowerSGD]:
    """Return a DDP wrapper with the PowerSGD hook, which calls ``function(module)``, and the compression state."""
    known = inspect.signature(DistributedDataParallel.__init__).parameters
    # torch 2.6 always broadcasts the initial weights, and 2.13 renamed the option for buffers.
    unsynced = ("init_sync", "forward_sync_buffers" if "forward_sync_buffers" in known else "broadcast_buffers")
    options: dict[str, Any] = {name: False for name in unsynced if name in known}
    replica = DistributedDataParallel(
        _Caller(module),
        process_group=group,
        gradient_as_bucket_view=True,
        # This also stops DDP from rebuilding its buckets, by which the PowerSGD state is indexed.
        find_unused_parameters=True,
        **options,
    )
    low_rank = PowerSGD(group, next(module.parameters()).device)
    # torch checks the hook's annotations, which are strings in this module, so pass a lambda.
    replica.register_comm_hook(low_rank.state, lambda state, bucket: _reduce_bucket(state, bucket))
    return replica, low_rank


class PowerSGD:
    """PowerSGD state with error feedback (Vogels et al. 2019). Each rank keeps and checkpoints its own errors."""

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._device = device
        # torch requires at least two uncompressed steps first.
        self.state = PowerSGDState(
            group,
            matrix_approximation_rank=POWERSGD_RANK,
            start_powerSGD_iter=2,
            min_compression_rate=1,
            orthogonalization_epsilon=POWERSGD_EPSILON,
        )

    @torch.no_grad()
    def rescale(self, factor: float) -> None:
        """Rescale the error feedback after the loss scale has changed by ``factor``."""
        if factor != 1.0:
            for error in self.state.error_dict.values():
                error.mul_(factor)

    def reset(self) -> None:
        """Clear the state after a non-finite gradient, which would corrupt all later steps. Call on all ranks."""
        for memory in self._memories():
            memory.clear()
        # Seed from the step alone, so that resuming from a checkpoint gives the same result.
        self.state.rng = np.random.RandomState(self.state.iter)

    def state_dict(self) -> dict[str, Any]:
        return {"iteration": self.state.iter, "memories": [dict(memory) for memory in self._memories()]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state that was saved with the same number of replicas."""
        self.state.iter = state["iteration"]
        for memory, saved in zip(self._memories(), state["memories"], strict=True):
            memory.clear()
            memory.update({bucket: tensor.to(self._device) for bucket, tensor in saved.items()})

    def _memories(self) -> tuple[dict[int, Tensor], ...]:
        return self.state.error_dict, self.state.p_memory_dict, self.state.q_memory_dict


def _reduce_bucket(state: PowerSGDState, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """Reduce one bucket at a time.

    Each needs several collectives, which ranks could otherwise interleave differently.
    """
    directions = state.q_memory_dict.get(bucket.index())
    if directions is not None:
        generator = torch.Generator().manual_seed(state.iter)
        noise = torch.randn(directions.shape, generator=generator, dtype=directions.dtype)
        directions.add_(noise.to(directions.device), alpha=POWERSGD_JITTER)
    exchanged: torch.futures.Future[Tensor] = powerSGD_hook(state, bucket)
    exchanged.wait()
    return exchanged
