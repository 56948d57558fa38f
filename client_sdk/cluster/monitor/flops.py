"""How many floating-point operations a model needs, counted without carrying out any."""

from __future__ import annotations

import copy
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_map
from torch.utils.flop_counter import FlopCounterMode

from ...tasks.torch_task import TorchTask


def step_flops(task: TorchTask, sample: Any, num_examples: int) -> float | None:
    """FLOPs of forward and backward for one example; None where shapes alone do not tell.

    A backward pass multiplies for each trained weight once more than the forward pass, and for each layer's input once.
    Of matrix products, convolutions and attention, as ``torch.utils.flop_counter`` counts them.

    Args:
        task: the task; its model is built on the meta device, without memory.
        sample: a batch of ``num_examples``.
    """
    try:
        with torch.device("meta"):
            model = task.model().eval()  # normalization that counts batches needs their values
        with FlopCounterMode(display=False) as counter, torch.no_grad():
            task.loss(model, tree_map(_meta, copy.copy(sample)))
    except Exception:  # noqa: BLE001  (the site's own code, on tensors without values)
        return None
    return float(counter.get_total_flops()) * (2 + _trained_share(model)) / num_examples


def count_tokens(sample: Any) -> float | None:
    """How many tokens an example has, if a batch begins with integers [examples, tokens]; else None."""
    first = next(iter(sample.values()), None) if isinstance(sample, dict) else sample
    first = first[0] if isinstance(first, list | tuple) and first else first
    if isinstance(first, torch.Tensor) and first.ndim == 2 and not first.is_floating_point():
        return float(first.shape[1])
    return None


def _trained_share(model: nn.Module) -> float:
    sizes = [(parameter.numel(), parameter.requires_grad) for parameter in model.parameters()]
    total = sum(size for size, _ in sizes)
    return sum(size for size, trained in sizes if trained) / total if total else 0.0


def _meta(value: Any) -> Any:
    return value.to("meta") if isinstance(value, torch.Tensor) else value
