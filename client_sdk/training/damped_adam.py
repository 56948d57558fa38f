"""The local optimizer of the automatic schedule."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor

from .eager_optimizers import EagerOptimizer

BETA1, BETA2 = 0.9, 0.999
DAMPING = 0.8
EPS = 1e-12


class DampedAdam(EagerOptimizer):
    """Adam that pulls the second moment of each value towards the mean over its tensor.

    A site starts every round without optimizer state. Adam then moves the weight of a rare feature at full speed, on
    the evidence of a few examples, and the mean of the sites' updates settles far from the pooled optimum. With
    damping, small gradients give small steps, and the steps still do not depend on the scale of the loss.
    """

    def __init__(self, parameters: Iterable[Tensor], lr: float, weight_decay: float = 0.0) -> None:
        super().__init__(parameters, {"lr": lr, "weight_decay": weight_decay})

    @torch.no_grad()
    def step(self, _closure: None = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._update(parameter, parameter.grad, group)

    def _update(self, parameter: Tensor, gradient: Tensor, group: dict[str, Any]) -> None:
        if gradient.is_sparse:
            gradient = gradient.to_dense()
        if group["weight_decay"]:
            gradient = gradient.add(parameter, alpha=group["weight_decay"])
        state = self.state[parameter]
        if not state:
            state["step"] = torch.zeros((), device="cpu")
            state["exp_avg"] = torch.zeros_like(parameter)
            state["exp_avg_sq"] = torch.zeros_like(parameter)
        step = float(state["step"].add_(1))
        first = state["exp_avg"].lerp_(gradient, 1 - BETA1)
        second = state["exp_avg_sq"].mul_(BETA2).addcmul_(gradient, gradient, value=1 - BETA2)
        mean = second.sum() / max(1, second.numel())  # unlike mean(), this does not gather uneven shards
        rate = group["lr"] * math.sqrt(1 - BETA2**step) / (1 - BETA1**step)
        damped = torch.add(mean * DAMPING, second, alpha=1 - DAMPING)
        parameter.addcdiv_(first, damped.sqrt_().add_(EPS), value=-rate)
