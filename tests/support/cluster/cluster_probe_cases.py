"""Per-rank functions for the model profiling tests, run by ``cluster_launching.launch``."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from cluster_cases import TRAINING
from foedus.client_sdk.cluster.collective_errors import JobCancelled, check_cancelled
from foedus.client_sdk.cluster.jobs.probe import time_dtensor_overhead, time_optimizer
from foedus.client_sdk.cluster.jobs.probe_blocks import BlockProfiler, ModelProfile, profile_model
from foedus.client_sdk.cluster.model import meta_init
from foedus.client_sdk.cluster.model.partial_forward import PartialForward
from foedus.client_sdk.cluster.model.split import split_model
from foedus.client_sdk.config.cluster import ClusterSettings
from foedus.errors import ConfigError
from torch import nn

NAMES = ("0", "1", "2")
CPU = torch.device("cpu")


class Narrow(nn.Linear):
    """A layer that works in place on its input, and has room for few examples on one of the ranks."""

    def __init__(self, room: float) -> None:
        super().__init__(4, 4)
        self.room = room if dist.get_rank() == 1 else math.inf

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if len(x) > self.room and torch.is_grad_enabled():
            raise torch.OutOfMemoryError("no room")
        x += 1
        return super().forward(x)


def in_little_room(
    room: float, largest: int, names: tuple[str, ...] | None = NAMES, memory: float = math.inf
) -> tuple[ModelProfile | str, list[str]]:
    """Measure three blocks; what was found or why nothing was, and which weights were allocated together."""
    model = nn.Sequential(nn.Linear(3, 4), Narrow(room), nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 4)))
    together: list[str] = []

    def note(*_arguments: Any) -> None:
        matrices = [(name, weight) for name, weight in model.named_parameters() if weight.dim() == 2]
        together.append("+".join(name[0] for name, weight in matrices if not meta_init.is_placeholder(weight)))

    model.register_forward_pre_hook(note)
    try:
        with patch.object(meta_init, "DENSE_VALUES", 0):
            found: ModelProfile | str = _measured(model, names, lambda: None, largest, memory)
    except ConfigError as error:
        found = str(error)
    assert all(parameter.grad is None for parameter in model.parameters())
    return found, together


def called_off() -> tuple[bool, int]:
    """Rank 1 alone is asked to stop after the second block. Whether this rank left, after how many blocks."""
    model = nn.Sequential(nn.Linear(3, 4), nn.ReLU(inplace=True), nn.Linear(4, 1))
    passed = 0

    def tell() -> None:
        nonlocal passed
        passed += 1
        check_cancelled(dist.get_rank() == 1 and passed == 2)

    try:
        _measured(model, NAMES, tell, 8, math.inf)
    except JobCancelled:
        return True, passed
    return False, passed


class Whole(nn.Linear):
    """A layer that refuses to be computed in halves."""

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if torch.is_autocast_enabled("cpu"):
            raise TypeError("no halves")
        return super().forward(x)


def half_speedups() -> tuple[float, ...]:
    """How many times faster bfloat16 makes a model that allows it, and one that does not."""
    models = (nn.Sequential(nn.Linear(3, 4), last(4, 1)) for last in (nn.Linear, Whole))
    found = [_measured(model, ("0", "1"), lambda: None, 8, math.inf) for model in models]
    return tuple(one.half_speedup for one in found)


def overheads() -> tuple[tuple[float, float], float, float]:
    """What the optimizer takes, and what layers cost that two ranks share, or one has alone."""
    update = time_optimizer(TRAINING, torch.float32, torch.device("cpu"))
    return update, *(time_dtensor_overhead(torch.device("cpu"), ranks, (1e12, 0.0)) for ranks in (2, 1))


def _measured(
    model: nn.Module, names: tuple[str, ...] | None, tell: Callable[[], None], largest: int, memory: float
) -> ModelProfile:
    def loss(model: Any, batch: Any) -> torch.Tensor:
        return model(batch).square().mean()

    trace, spans = split_model(model, names, loss, torch.ones(2, 3), CPU, num_stages=None)
    parts = [PartialForward(model, trace, span) for span in spans] if names else []
    walk = BlockProfiler(model=model, parts=parts, loss=loss, settings=ClusterSettings(), device=CPU, passed=tell)
    return profile_model(walk, lambda size: torch.ones(size, 3), largest, memory)
