"""Measuring a model that no rank has to itself: all ranks go through the same batches in step."""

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


class _Called:
    """What the task's loss and metrics take for the model: it can be called, and gives the whole output."""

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
            f"the task's metrics use the model's {name!r}, but no process has the whole model in this layout",
            hint="let them only call the model",
        )


def evaluate(
    model: ShardedModel, task: TorchTask, examples: Examples, should_stop: Callable[[], bool] = never_stop
) -> Measurement:
    """The mean loss and the task's own metrics on ``examples``; every rank calls it, and all get the same.

    Each rank computes the metrics of its own copy of the whole output, so those of rank 0 are as good as any. All
    agree before every batch whether to go on.

    Raises:
        ConfigError: a metric is called "loss", or the metrics do more with the model than call it.
        CalledOff: ``should_stop`` was true on a rank.
    """

    def check() -> None:
        check_cancelled(should_stop())

    with ExitStack() as modes, torch.no_grad():
        for part in model.parts:
            modes.enter_context(module_mode(part, training=False))
        return task.measured(_Called(model.engine), examples, model.device, check)
