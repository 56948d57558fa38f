"""Pieces that the site's and the worker's parts of a model share: model calls, random state and the optimizer."""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn.utils import get_total_norm

from ...algorithms.interface.correction import Term
from ...client_sdk.task import Task, TrainingJob
from ...client_sdk.tasks.torch_task import TorchTask
from ...client_sdk.training.rng import seed_torch
from ...client_sdk.training.update import Updater
from ...errors import ConfigError, ProtocolError
from .disclosure import name_arguments


def require_splittable(task: Task) -> TorchTask:
    """Return the task, or raise ConfigError if split learning cannot run it."""
    if not isinstance(task, TorchTask):
        raise ConfigError(
            f"split learning needs a TorchTask that trains in one process, but task {task.name!r} is not one",
            hint="use foedus.TorchTask or foedus.huggingface_task without a layout in site.toml, or remove [split]",
        )
    if task.train_function is not None:
        raise ConfigError(
            f"task {task.name!r} has a train_function, whose optimizer cannot reach the split worker's layers",
            hint="remove train_function to use the built-in training loop",
        )
    return task


def pack_arguments(model: nn.Module, args: Sequence[Any], kwargs: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of a model call as one nested value, in which each has a name."""
    return {"positional": name_arguments(model, args, {}), "keywords": dict(kwargs)}


def call_model(model: nn.Module, packed: Any) -> Any:
    """Call a model with the result of ``pack_arguments``."""
    return model(*packed["positional"].values(), **packed["keywords"])


def resume_random(state: Tensor, number: int, device: torch.device) -> None:
    """Continue from a state of the CPU generator. A GPU is seeded from it and from the forward pass's number."""
    if (state.shape, state.dtype) != (torch.get_rng_state().shape, torch.uint8):
        raise ProtocolError("split learning: the state of the random generator is malformed")
    if device.type == "cuda":
        seed_torch(zlib.crc32(state.numpy().tobytes()) << 32 | number % (1 << 32), device)
    torch.set_rng_state(state)


class PartUpdater(Updater):
    """The optimizer of one side's trainable parameters. Gradients are clipped by the norm of both sides.

    Args:
        names: The tensors of this side.
        received: The round's float32 weights by name.
        exchange: Called in every step with the learning rate, the factor that was applied to ``gradients()``, and
            this side's norm if gradients are clipped. It then returns the other side's norm.
    """

    def __init__(
        self,
        model: nn.Module,
        names: Collection[str],
        task: TorchTask,
        job: TrainingJob,
        received: Mapping[str, npt.NDArray[Any]],
        exchange: Callable[[float, float, float | None], float],
    ) -> None:
        own = {name: one for name, one in model.named_parameters() if name in names and one.requires_grad}
        holder = nn.Module()
        holder._parameters.update(own or {"none": nn.Parameter(torch.zeros(0))})  # optimizers reject an empty list
        super().__init__(holder, job.training, task.optimizer if own else None, received)
        if mu := job.training.proximal_mu:
            self._terms = [Term(mu, weight.detach().clone(), None) for weight in self._weights]
        self._exchange, self._clips, self._rate = exchange, bool(job.training.max_gradient_norm), 0.0
        self._scale = torch.ones(
            (), dtype=self.optimizer.param_groups[0]["params"][0].dtype, device=task.checked_device
        )

    def clear(self) -> None:
        super().clear()
        self._scale.fill_(1)

    def gradients(self) -> list[Tensor]:
        """Return the gradients, and a one that stands for the other side's when they are rescaled in place."""
        return [*super().gradients(), self._scale]

    def step(self, rate: float) -> None:
        self._rate = rate
        if not self._clips:
            self._exchange(rate, float(self._scale), None)
        super().step(rate)

    def measure_norm(self) -> float:
        return float(get_total_norm(super().gradients()))

    def combine_norm(self, norm: float) -> float:
        return math.hypot(norm, self._exchange(self._rate, float(self._scale), norm))
