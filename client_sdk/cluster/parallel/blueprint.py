"""All that is decided of how a model is laid over the ranks, before it is."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor.parallel import loss_parallel

from ...cluster_settings import ClusterSettings
from ...tasks.torch_task import TorchTask
from ..mesh import Mesh
from ..model.parallel_dropout import TensorParallelDropout
from ..model.precision import autocast
from ..model.randomness import BlockRandomness
from ..model.recompute import recompute_block
from .tensor import apply_tensor_parallel
from .tensor_check import TensorParallelConfig


@dataclass(frozen=True, slots=True)
class Blueprint:
    """How a task's model is laid over the ranks.

    Attributes:
        task: whose model.
        mesh: the layout over the ranks.
        settings: the site's.
        device: where this rank computes.
        sample: a batch on the CPU to try the model on.
        blocks: the names of the model's blocks, if it is a sequence of blocks.
        aliases: further names of tied weights, and the first of each.
        sharing: how layers are shared over ``tp``.
    """

    task: TorchTask
    mesh: Mesh
    settings: ClusterSettings
    device: torch.device
    sample: Any
    blocks: tuple[str, ...] | None
    aliases: Mapping[str, str]
    tp_config: TensorParallelConfig

    def apply_tp(self, module: nn.Module) -> None:
        """Replace the layers that are shared over ``tp`` by this rank's part of them."""
        if self.tp_config.plan:
            tp = self.mesh.axis("tp")
            apply_tensor_parallel(
                module, self.tp_config.plan, self.aliases, tp, spread_output=self.tp_config.spread_output
            )

    def recompute(self, block: nn.Module, randomness: BlockRandomness) -> None:
        """Let the block be computed again in the backward pass, if the settings say so."""
        if self.settings.recompute:
            recompute_block(block, lambda: partial(self._dropout, _constant(randomness.block())))

    def step_context(self) -> AbstractContextManager[Any]:
        """The context of a whole step's passes."""
        return loss_parallel() if self.tp_config.spread_output else nullcontext()

    @contextmanager
    def forward_context(self, randomness: BlockRandomness) -> Iterator[None]:
        """The context of one forward pass."""
        with autocast(self.settings, self.device), self._dropout(randomness.block):
            yield

    def _dropout(self, block: Callable[[], int]) -> AbstractContextManager[Any]:
        if not self.tp_config.dims:
            return nullcontext()
        return TensorParallelDropout(self.tp_config.dims, self.mesh.rank("tp"), self.mesh.layout.tp, block)


def _constant(block: int) -> Callable[[], int]:
    return lambda: block
