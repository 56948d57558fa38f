"""A task's model laid over the ranks of a layout, and what trains it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from ..mesh import Mesh
from ..model.loss_scale import LossScale
from ..model.micro_batches import MicroBatch
from .compression import PowerSGD
from .tied import TiedWeights


@dataclass(frozen=True, slots=True)
class LoadedMicroBatch:
    """One micro-batch to go through the model: its examples as a batch, and the seed of what is random in it."""

    batch: Any
    micro_batch: MicroBatch
    seed: int


class Engine(Protocol):
    """Carries out the forward and backward passes of a step on this rank, together with the other ranks."""

    def run(self, works: Iterable[LoadedMicroBatch], scale: float, once_per_step: bool) -> Tensor:
        """Leave in every ``grad`` the gradient of ``scale`` times the step's mean loss.

        Args:
            works: this replica's micro-batches, at least one; each is asked for when it is needed.
            scale: of the loss.
            once_per_step: whether gradients are exchanged once; else, where that saves memory, after each micro-batch.

        Returns:
            This rank's part of that mean loss, unscaled, float64 []; the parts of all ranks sum to it.
        """
        ...

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """The whole model's output for the whole batch on every rank; all ranks call it with the same inputs."""
        ...


@dataclass(frozen=True, slots=True)
class ShardedModel:
    """What one rank holds of a model, its mesh, and what moves it.

    Attributes:
        mesh: the layout over the ranks, and this rank's place.
        device: where this rank computes.
        parts: one module without pipeline, else one for each stage of this rank, none of them wrapped. The names in
            their ``state_dict`` are the task's own; parameters may be DTensors.
        aliases: every further name of a weight that the model uses in several places, and the one that the task's
            layout has.
        optimizers: one for each part, None for a part without anything to train.
        engine: does the passes of a step.
        tied: weights that several stages have a copy of.
        loss_scale: of float16, or None.
        low_rank: what PowerSGD remembers on this rank, or None.
    """

    mesh: Mesh
    device: torch.device
    parts: tuple[nn.Module, ...]
    aliases: Mapping[str, str]
    optimizers: tuple[Optimizer | None, ...]
    engine: Engine
    tied: TiedWeights
    loss_scale: LossScale | None
    low_rank: PowerSGD | None
