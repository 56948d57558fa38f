"""Run a torch task's loss on constant predictions, for one held-out example at a time.

Shape suffixes: O outputs, C candidate constants.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ...core.counts.ranks import Floats
from ...privacy.evaluation_gain import MAX_OUTPUTS, ExampleLosses
from ..training.batch_types import to_device
from .constant_outputs import ModelCall, OutputRecorder
from .torch_evaluation import SeparateEvaluation


def read_losses(
    separate: SeparateEvaluation, module: nn.Module, units: list[list[int]], check: Callable[[], None]
) -> ExampleLosses:
    """Return the model's outputs for each example alone, and a function that compares them with constants."""
    loss = separate.evaluator.loss
    assert loss is not None  # noqa: S101  (only a failure removes it)

    def read(function: Callable[[ModelCall, Tensor], Tensor], index: int, failed: Floats) -> Floats:
        found = []

        def observe(copies: int, _module: Any, batch: Any) -> Tensor:
            recorder = OutputRecorder(module)
            with recorder.attach():
                value = recorder.run(loss, 0, batch, copies)
            found.append(function(to_device(recorder.calls[0], value.device), value))
            return value

        check()
        for copies in (1, 2):  # a bare squeeze() drops a batch dimension of 1
            with suppress(Exception):  # a failure would reveal this record
                separate.attempt(
                    index, replace(separate.evaluator, loss=partial(observe, copies), metrics=None), copies
                )
                return found[-1].cpu().numpy()
        return failed

    def compute_gains(constants_CO: Floats) -> Floats:
        def subtract(call: ModelCall, own: Tensor) -> Tensor:
            losses_C = _map_constants(partial(call.compute_loss, loss, module), torch.from_numpy(constants_CO))
            return (losses_C.nan_to_num(math.inf) - own).float()

        rows = [read(subtract, index, np.zeros(len(constants_CO), np.float32)) for index in indices]
        separate.verify()
        return np.reshape(rows, (-1, len(constants_CO)))

    indices = range(len(separate.examples))
    outputs = [read(lambda call, _: call.flatten()[0, : MAX_OUTPUTS + 1].clone(), at, np.zeros(0)) for at in indices]
    separate.verify()
    return ExampleLosses(np.array([1 / len(unit) for unit in units for _ in unit]), outputs, compute_gains)


def _map_constants(compute: Callable[[Tensor], Tensor], constants_CO: Tensor) -> Tensor:
    """Return one example's loss for each constant, or infinity where the loss rejects it."""
    with suppress(Exception):
        return torch.vmap(compute, randomness="same")(constants_CO)
    losses_C = compute(constants_CO[0]).repeat(len(constants_CO))
    for index, constant_O in enumerate(constants_CO):
        losses_C[index] = math.inf
        with suppress(RuntimeError, ValueError):
            losses_C[index] = compute(constant_O)
    return losses_C
