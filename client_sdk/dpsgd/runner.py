"""The forward pass of DP-SGD."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from ..training.rng import seed_everything
from .loss.losses import Losses
from .paths.clipper import Clipper, GhostClipper, GraphClipper
from .paths.index_bounds import check_indices
from .tracing.shards import Shards


class Runner:
    """Runs a model in one process. A cluster overrides the methods with collective ones."""

    is_sharded = False
    shards = Shards()
    rank = 0

    def __init__(self, model: nn.Module) -> None:
        self.model = model

    def build_clipper(self, model: nn.Module) -> Clipper:
        """Return the batched clipper."""
        return GhostClipper(model)

    def build_graph_clipper(self, model: nn.Module) -> Clipper:
        """Return the clipper with which each shape takes its own path."""
        return GraphClipper(model)

    @contextmanager
    def context(self, seed: int, device: torch.device) -> Iterator[None]:
        """Seed one forward pass and its backward pass."""
        seed_everything(seed, device)
        yield

    def forward(self, losses: Losses, batch: Any, size: int) -> Tensor:
        """Return the losses of a batch of ``size`` examples."""
        with check_indices(next(self.model.parameters()).device):
            return losses(self.model, batch, size)

    def without_ranks(self) -> Runner:
        """Return a runner for trials in which only the ranks that shard this model take part."""
        alone = copy.copy(self)
        gather = self.shards.gather
        vars(alone).update(any=lambda flag: any(gather(flag)), sum=lambda values: sum(gather(values)))
        return alone

    def any(self, flag: bool) -> bool:
        """Return whether the flag is set in any process. Machines may round differently, but must take one path."""
        return flag

    def sum(self, values: Tensor) -> Tensor:
        """Return the sum of a host tensor over all processes."""
        return values
