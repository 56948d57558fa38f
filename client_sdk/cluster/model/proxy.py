"""Proxy models that let a task's ``loss(model, batch)`` run when no process holds the full model.

The loss must call the model exactly once. The first pipeline stage runs it with a proxy that captures the model's
inputs, and the last stage with a proxy that returns the pipeline's output.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from ....errors import ConfigError
from ...training.trainer import Loss


@dataclass(frozen=True, slots=True)
class ModelInputs:
    """Arguments of a model call."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]


class _InputsCaptured(BaseException):
    def __init__(self, inputs: ModelInputs) -> None:
        super().__init__()
        self.inputs = inputs


class _InputProxy:
    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise _InputsCaptured(ModelInputs(args, kwargs))

    def __getattr__(self, name: str) -> NoReturn:
        _reject_attribute(name)


class _OutputProxy:
    def __init__(self, output: Any) -> None:
        self._output = output
        self._num_calls = 0

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        self._num_calls += 1
        if self._num_calls > 1:
            raise ConfigError(
                "the task's loss calls the model more than once, which pipeline parallelism does not support",
                hint="call it once on all inputs, or choose a layout with pp = 1",
            )
        return self._output

    def __getattr__(self, name: str) -> NoReturn:
        _reject_attribute(name)


def capture_inputs(loss: Loss, batch: Any) -> ModelInputs:
    """Return the arguments that the loss passes to the model.

    Raise ``ConfigError`` unless it simply calls the model.
    """
    try:
        loss(_InputProxy(), batch)
    except _InputsCaptured as recorded:
        return recorded.inputs
    raise ConfigError("the task's loss does not call the model", hint="compute the loss of model(inputs)")


def loss_from_output(loss: Loss, output: Any, batch: Any) -> Tensor:
    """Compute the loss from a given model output. Raise ``ConfigError`` if it does more than call the model once."""
    return loss(_OutputProxy(output), batch)


def to_scalar_loss(value: Tensor) -> Tensor:
    """Convert a one-element loss to a 0-dim tensor of at least float32, so that loss scaling cannot overflow it."""
    if value.numel() != 1:
        raise ConfigError(
            f"the loss has shape {tuple(value.shape)}, expected one number", hint="return the mean over the batch"
        )
    full = value.full_tensor() if isinstance(value, DTensor) else value
    return full.to(torch.promote_types(full.dtype, torch.float32)).reshape(())


def _reject_attribute(name: str) -> NoReturn:
    if name.startswith("__"):
        raise AttributeError(name)
    raise ConfigError(
        f"the task's loss uses the model's {name!r}, but in a pipeline no process has the whole model",
        hint="do not access model attributes in the loss, or choose a layout with pp = 1",
    )
