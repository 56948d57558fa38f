"""Evaluate a parallelised model, with all ranks running the same batches in lockstep."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, NoReturn

import torch
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from ....errors import ConfigError
from ...task import Measurement, never_stop
from ...tasks.torch_task import TorchTask
from ...training.trainer import Examples, module_mode
from ..collective_errors import check_cancelled
from ..parallel.sharded import Engine, ShardedModel


class _ModelProxy:
    """Callable that replaces the model in the task's loss and metrics and returns the full output."""

    training = False

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        output = self._engine.forward(*args, **kwargs)
        return tree_map_only(DTensor, lambda tensor: tensor.full_tensor(), output)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        raise ConfigError(
            f"the task's metrics use the model's {name!r}, but no process has the whole model in this parallel layout",
            hint="do not access model attributes in the metrics; only call the model",
        )


def evaluate(
    model: ShardedModel, task: TorchTask, examples: Examples, should_stop: Callable[[], bool] = never_stop
) -> Measurement:
    """Compute the mean loss and the task's metrics. Collective; every rank gets the full output and the same result.

    Raises:
        ConfigError: If a metric is named "loss" or accesses model attributes.
        JobCancelled: If ``should_stop``, checked before each batch, returned True on any rank.
    """

    def check() -> None:
        check_cancelled(should_stop())

    with ExitStack() as modes, torch.no_grad():
        for part in model.parts:
            modes.enter_context(module_mode(part, training=False))
        return task.measured(_ModelProxy(model.engine), examples, model.device, check)
