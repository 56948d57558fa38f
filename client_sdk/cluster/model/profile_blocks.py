"""What a model is before it is cut: how long each block takes, and whether its loss can be computed apart."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from ...training.trainer import Loss, module_mode
from .blocks import flatten_tensors
from .buffers import preserve_buffers
from .proxy import capture_inputs, loss_from_output, to_scalar_loss

REPEATS = 3


def time_blocks(model: nn.Module, blocks: Sequence[str], loss: Loss, sample: Any) -> list[float]:
    """Seconds of a forward and backward pass of each block, the loss counted with the last; the least of a few."""
    inputs = capture_inputs(loss, sample)
    with module_mode(model, training=True), preserve_buffers(model), torch.random.fork_rng(devices=[]):
        runs = [_seconds([model.get_submodule(name) for name in blocks], inputs, loss, sample) for _ in range(REPEATS)]
    _forget(model)
    return [min(times) for times in zip(*runs, strict=True)]


def check_loss(model: nn.Module, loss: Loss, sample: Any) -> None:
    """Compute the loss of one batch from the model's output alone, as the last pipeline stage does.

    Raises:
        ConfigError: the loss does more with the model than call it once, or is not one number.
    """
    inputs = capture_inputs(loss, sample)
    with module_mode(model, training=False), torch.no_grad():
        to_scalar_loss(loss_from_output(loss, model(*inputs.args, **inputs.kwargs), sample))


def _seconds(modules: Sequence[nn.Module], inputs: Any, loss: Loss, sample: Any) -> list[float]:
    seconds: list[float] = []
    args, kwargs = inputs.args, inputs.kwargs
    for number, module in enumerate(modules):
        began = time.perf_counter()
        output = module(*args, **kwargs)
        if number == len(modules) - 1:
            output = loss_from_output(loss, output, sample)
        outputs = [tensor for tensor in flatten_tensors(output) if tensor.requires_grad]
        if outputs:
            torch.autograd.backward(outputs, [torch.ones_like(tensor) for tensor in outputs])
        seconds.append(time.perf_counter() - began)
        crossing = output if isinstance(output, tuple) else (output,)
        args, kwargs = tuple(_leaf(value) for value in crossing), {}
    return seconds


def _leaf(value: Any) -> Any:
    return value.detach().requires_grad_(value.is_floating_point()) if isinstance(value, torch.Tensor) else value


def _forget(model: nn.Module) -> None:
    for parameter in model.parameters():
        parameter.grad = None
