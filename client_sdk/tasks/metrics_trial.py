"""A trial of a task's evaluation code, which shows the parameters that it reads."""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import nn

from ..training.datasets import Data
from ..training.rng import isolated_randomness
from .torch_task import TorchTask


def try_metrics(task: TorchTask, module: nn.Module, held_out: Data | None) -> None:
    """Run the task's evaluation code on the CPU with one batch of two examples, and discard the results."""
    if held_out is None:
        return
    cpu = torch.device("cpu")
    with isolated_randomness(0, cpu), torch.no_grad():
        batches = replace(task.batches(held_out, 2, cpu), share=slice(1))
        if task.evaluation_loss is not None:
            task.evaluation_loss(module, next(iter(batches)))
        if task.metrics is not None:
            task.metrics(module, batches)
