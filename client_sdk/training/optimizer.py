"""From gradients to weights as a plan says: proximal pull, clipping, learning rate, optimizer."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor, nn
from torch.nn.utils import get_total_norm
from torch.optim import SGD, Adam, AdamW, Optimizer

from ...plan import LocalTraining


def make_optimizer(parameters: Sequence[nn.Parameter], training: LocalTraining) -> Optimizer:
    """The plan's local optimizer."""
    if training.optimizer == "sgd":
        return SGD(parameters, training.learning_rate, training.momentum, weight_decay=training.weight_decay)
    kind = Adam if training.optimizer == "adam" else AdamW
    return kind(parameters, training.learning_rate, weight_decay=training.weight_decay)


def set_learning_rate(optimizer: Optimizer, rate: float) -> None:
    """Let the next step be taken with this learning rate."""
    for group in optimizer.param_groups:
        group["lr"] = rate


def add_proximal_gradient(parameters: Sequence[Tensor], anchors: Sequence[Tensor], mu: float) -> None:
    """Add μ(w − w_received), the gradient of μ/2·‖w − w_received‖² (Li et al. 2020, eq. 2), to each ``grad``.

    A parameter that the batch's loss did not reach has no gradient of its own and is pulled too.
    """
    with torch.no_grad():
        for parameter, anchor in zip(parameters, anchors, strict=True):
            pull = (parameter - anchor).mul_(mu)
            parameter.grad = pull if parameter.grad is None else pull.add_(parameter.grad)


def clip_gradients(parameters: Iterable[nn.Parameter], max_norm: float) -> None:
    """Scale all gradients back, if the norm of all together is longer than ``max_norm`` (Pascanu et al. 2013)."""
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    scale_gradients(gradients, clip_factor(float(get_total_norm(gradients)), max_norm))


def clip_factor(norm: float, max_norm: float) -> float:
    """What makes a vector of this norm no longer than ``max_norm``: exactly 1 if it is not; 1 if it is not finite."""
    return max_norm / norm if math.isfinite(norm) and norm > max_norm else 1.0


def scale_gradients(gradients: Sequence[Tensor], factor: float) -> None:
    """Multiply gradients in place; by 1 it does nothing."""
    if gradients and factor != 1.0:
        with torch.no_grad():
            torch._foreach_mul_(list(gradients), factor)
