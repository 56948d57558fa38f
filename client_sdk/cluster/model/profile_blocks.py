"""Time a model's blocks and validate its loss before splitting it into pipeline stages."""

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
    """Return each block's best forward plus backward time in seconds. The loss counts towards the last block."""
    inputs = capture_inputs(loss, sample)
    with module_mode(model, training=True), preserve_buffers(model), torch.random.fork_rng(devices=[]):
        runs = [
            _time_pass([model.get_submodule(name) for name in blocks], inputs, loss, sample) for _ in range(REPEATS)
        ]
    model.zero_grad(set_to_none=True)
    return [min(times) for times in zip(*runs, strict=True)]


def check_loss(model: nn.Module, loss: Loss, sample: Any) -> None:
    """Raise ``ConfigError`` unless the loss is a scalar that the last stage can compute from the model's output."""
    inputs = capture_inputs(loss, sample)
    with module_mode(model, training=False), torch.no_grad():
        to_scalar_loss(loss_from_output(loss, model(*inputs.args, **inputs.kwargs), sample))


def _time_pass(modules: Sequence[nn.Module], inputs: Any, loss: Loss, sample: Any) -> list[float]:
    seconds: list[float] = []
    args, kwargs = inputs.args, inputs.kwargs
    for number, module in enumerate(modules):
        began = time.perf_counter()
        output = module(*args, **kwargs)
        if number == len(modules) - 1:
            output = loss_from_output(loss, output, sample)
        run_backward(output)
        seconds.append(time.perf_counter() - began)
        activations = output if isinstance(output, tuple) else (output,)
        args, kwargs = tuple(to_leaf(value) for value in activations), {}
    return seconds


def run_backward(value: Any) -> None:
    """Backpropagate a gradient of ones from every tensor in ``value`` that requires one."""
    outputs = [tensor for tensor in flatten_tensors(value) if tensor.requires_grad]
    if outputs:
        torch.autograd.backward(outputs, [torch.ones_like(tensor) for tensor in outputs])


def to_leaf(value: Any) -> Any:
    """Detach a block's output, so that the next block's backward pass stops at it."""
    return value.detach().requires_grad_(value.is_floating_point()) if isinstance(value, torch.Tensor) else value
