"""Fewer bytes between replicas: gradients in half precision, or of low rank."""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch._C._distributed_c10d import GradBucket
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from ...cluster_settings import ClusterSettings

POWERSGD_RANK = 2
# A norm is divided by with this added: that of a gradient of zero, of a weight that a step did not reach.
POWERSGD_EPSILON = 1e-30
# What is added to directions that are remembered, lest those of such a weight stay zero for ever.
POWERSGD_JITTER = 1e-15
_HALVES = {"bf16": torch.bfloat16, "fp16": torch.float16}


def reduce_dtype(settings: ClusterSettings) -> torch.dtype | None:
    """In which dtype gradients are summed between replicas; None: in their own."""
    return _HALVES.get(settings.compression)


def apply_powersgd(module: nn.Module, group: dist.ProcessGroup) -> tuple[DistributedDataParallel, PowerSGD]:
    """Replicas that exchange gradients of low rank, and what PowerSGD remembers between steps."""
    replica = DistributedDataParallel(
        module,
        process_group=group,
        init_sync=False,
        forward_sync_buffers=False,
        gradient_as_bucket_view=True,
        # It also keeps torch from making its buckets anew after a step, by which PowerSGD remembers.
        find_unused_parameters=True,
    )
    low_rank = PowerSGD(group)
    # A lambda, since torch compares the hook's annotations, which are texts here.
    replica.register_comm_hook(low_rank.state, lambda state, bucket: _in_turn(state, bucket))
    return replica, low_rank


class PowerSGD:
    """PowerSGD with error feedback (Vogels et al. 2019). The errors are this rank's own, and its checkpoint's."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        # torch refuses fewer than two plain steps first.
        self.state = PowerSGDState(
            group,
            matrix_approximation_rank=POWERSGD_RANK,
            start_powerSGD_iter=2,
            min_compression_rate=1,
            orthogonalization_epsilon=POWERSGD_EPSILON,
        )

    @torch.no_grad()
    def rescale(self, factor: float) -> None:
        """The loss is multiplied by so much more from now on: errors that are fed back grow as gradients do."""
        if factor != 1.0:
            for error in self.state.error_dict.values():
                error.mul_(factor)

    def reset(self) -> None:
        """A gradient was not finite: begin anew, on all ranks alike, lest no later one is either."""
        for memory in self._memories():
            memory.clear()
        # From the step alone, so that it does not matter whether training was resumed in between.
        self.state.rng = np.random.RandomState(self.state.iter)

    def state_dict(self) -> dict[str, Any]:
        """What a checkpoint keeps for this rank."""
        return {"iteration": self.state.iter, "memories": [dict(memory) for memory in self._memories()]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Go on from what ``state_dict`` gave, with replicas as many as then."""
        self.state.iter = state["iteration"]
        for memory, saved in zip(self._memories(), state["memories"], strict=True):
            memory.clear()
            memory.update(saved)

    def _memories(self) -> tuple[dict[int, Tensor], ...]:
        return self.state.error_dict, self.state.p_memory_dict, self.state.q_memory_dict


def _in_turn(state: PowerSGDState, bucket: GradBucket) -> torch.futures.Future[Tensor]:
    """One bucket after the other: each takes several collectives, which ranks would send in different orders."""
    directions = state.q_memory_dict.get(bucket.index())
    if directions is not None:
        same_on_all = torch.Generator().manual_seed(state.iter)
        noise = torch.randn(directions.shape, generator=same_on_all, dtype=directions.dtype)
        directions.add_(noise.to(directions.device), alpha=POWERSGD_JITTER)
    exchanged: torch.futures.Future[Tensor] = powerSGD_hook(state, bucket)
    exchanged.wait()
    return exchanged
