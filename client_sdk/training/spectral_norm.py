"""Keep the singular vectors of PyTorch's two ``spectral_norm`` functions in step with the weights.

PyTorch updates these buffers only in a training forward pass, whose writes DP-SGD discards. The functions here
read no example, and are collective if the weights are sharded.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import normalize
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.parametrize import ParametrizationList
from torch.nn.utils.spectral_norm import SpectralNorm

_ITERATIONS = 30


@dataclass(frozen=True, slots=True)
class _PowerMethod:
    """A matrix whose norm is estimated as ``left @ matrix @ right``. An iteration begins by overwriting ``left``."""

    matrix: Tensor
    left: Tensor
    right: Tensor
    is_training: bool
    is_trainable: bool

    def iterate(self, count: int) -> tuple[Tensor, Tensor, Tensor]:
        """Return the two vectors and the estimate after ``count`` iterations."""
        right = self.right.float()
        for _ in range(count):
            left = normalize(self.matrix @ right, dim=0)
            right = normalize(left @ self.matrix, dim=0)
        return left, right, left @ self.matrix @ right


@torch.no_grad()
def advance_spectral_norms(model: nn.Module) -> list[tuple[Tensor, Tensor]]:
    """Update the vectors of the layers that are in training mode. Return each buffer with its previous values."""
    previous = []
    for method in _find_power_methods(model):
        if not method.is_training:
            continue
        previous += [(vector, vector.clone()) for vector in (method.left, method.right)]
        left, right, norm = method.iterate(_ITERATIONS)
        # A matrix of zeros gives vectors of zeros, from which the iteration would never recover.
        method.left.copy_(left.where(norm > 0, method.left))
        method.right.copy_(right.where(norm > 0, method.right))
    return previous


@contextmanager
def current_spectral_norms(model: nn.Module) -> Iterator[None]:
    """Update the vectors for the block only.

    All sites then upload those of the received weights. Their own would differ, and could cancel in the aggregate.
    """
    previous = advance_spectral_norms(model)
    try:
        yield
    finally:
        for vector, values in previous:
            vector.copy_(values)


@torch.no_grad()
def trains_spectral_norm(model: nn.Module) -> bool:
    """Return whether the vectors of some layer must follow a trainable weight."""
    return any(method.is_training and method.is_trainable for method in _find_power_methods(model))


def _find_power_methods(model: nn.Module) -> Iterator[_PowerMethod]:
    for module in model.modules():
        for hook in module._forward_pre_hooks.values():
            if isinstance(hook, SpectralNorm):
                weight, u, v = (getattr(module, f"{hook.name}_{suffix}") for suffix in ("orig", "u", "v"))
                yield _PowerMethod(_to_matrix(_gather(weight), hook.dim).T, v, u, module.training, weight.requires_grad)
        if not isinstance(module, ParametrizationList):
            continue
        for index, step in enumerate(module):
            if isinstance(step, _SpectralNorm) and hasattr(step, "_u"):  # a vector is normalized without buffers
                matrix = _to_matrix(_compute_input(module, index), step.dim)
                is_trainable = any(one.requires_grad for one in module.parameters())
                yield _PowerMethod(matrix, step._u, step._v, step.training, is_trainable)


def _compute_input(steps: ParametrizationList, index: int) -> Tensor:
    """Return the weight after the parametrizations before ``index``."""
    values = [_gather(original) for original in (*steps.parameters(recurse=False), *steps.buffers(recurse=False))]
    for step in list(steps)[:index]:
        values = [step(*values)]
    return values[0]


def _gather(weight: Any) -> Tensor:
    whole: Tensor = weight.full_tensor() if hasattr(weight, "full_tensor") else weight
    return whole


def _to_matrix(weight: Tensor, dim: int) -> Tensor:
    return weight.movedim(dim, 0).reshape(weight.shape[dim], -1).float()
