"""What a task's loss function is given in place of the model, where no single process has the whole model.

The loss is the site's own code, ``loss(model, batch)``, and calls the model once. The first pipeline stage calls it to
learn what goes into the model, the last one to make a number of what has come out.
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
    """What the model is called with."""

    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]


class _Recorded(BaseException):
    def __init__(self, inputs: ModelInputs) -> None:
        super().__init__()
        self.inputs = inputs


class _Recorder:
    def __call__(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise _Recorded(ModelInputs(args, kwargs))

    def __getattr__(self, name: str) -> NoReturn:
        _refuse(name)


class _Output:
    def __init__(self, output: Any) -> None:
        self._output = output
        self._num_calls = 0

    def __call__(self, *_args: Any, **_kwargs: Any) -> Any:
        self._num_calls += 1
        if self._num_calls > 1:
            raise ConfigError(
                "the task's loss calls the model more than once, which a pipeline cannot do",
                hint="call it once on all inputs, or choose a layout with pp = 1",
            )
        return self._output

    def __getattr__(self, name: str) -> NoReturn:
        _refuse(name)


def capture_inputs(loss: Loss, batch: Any) -> ModelInputs:
    """What ``loss(model, batch)`` calls the model with.

    Raises:
        ConfigError: it does not call the model, or does something else with it.
    """
    try:
        loss(_Recorder(), batch)
    except _Recorded as recorded:
        return recorded.inputs
    raise ConfigError("the task's loss does not call the model", hint="compute the loss of model(inputs)")


def loss_from_output(loss: Loss, output: Any, batch: Any) -> Tensor:
    """``loss(model, batch)`` where the model has given ``output``.

    Raises:
        ConfigError: the loss calls the model twice, or does something else with it.
    """
    return loss(_Output(output), batch)


def to_scalar_loss(value: Tensor) -> Tensor:
    """A loss of one value as [], not in half precision, in which it could not be scaled.

    Raises:
        ConfigError: it has another number of values.
    """
    if value.numel() != 1:
        raise ConfigError(
            f"the loss has shape {tuple(value.shape)}, expected one number", hint="return the mean over the batch"
        )
    whole = value.full_tensor() if isinstance(value, DTensor) else value
    return whole.to(torch.promote_types(whole.dtype, torch.float32)).reshape(())


def _refuse(name: str) -> NoReturn:
    if name.startswith("__"):
        raise AttributeError(name)
    raise ConfigError(
        f"the task's loss uses the model's {name!r}, but in a pipeline no process has the whole model",
        hint="let the loss only call the model, or choose a layout with pp = 1",
    )
