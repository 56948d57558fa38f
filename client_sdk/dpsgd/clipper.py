"""Sums of clipped per-example gradients from one forward and one backward pass."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor, nn

from .clipping import ClipBound, ClippedSums, clip_and_sum, clip_factors
from .hooks import capture_gradients, upcast_half


class Clipper(Protocol):
    """What computes sums of clipped gradients of one model."""

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """Of ``size`` examples; ``losses`` runs the model and returns each one's loss, [B], or their sum."""
        ...


@dataclass(frozen=True, slots=True)
class GhostClipper:
    """Clips the gradients of layers that have a rule, and holds no example's.

    Attributes:
        model: see ``capture.captured`` for what it must be.
    """

    model: nn.Module

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """Of ``size`` examples; ``losses`` runs the model and returns each one's loss, [B], or their sum.

        Raises:
            ConfigError: as ``captured``.
        """
        gradients = capture_gradients(self.model, losses, size)
        return clip_and_sum(trainable_parameters(self.model), gradients, size, bound)


class SingleExampleClipper:
    """Clips the autograd gradient of one example, and so supports any model and loss."""

    def __init__(self, model: nn.Module) -> None:
        self._parameters = trainable_parameters(model)

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """Return the clipped gradient, or zeros if it is not finite. ``size`` must be 1."""
        if size != 1:
            raise ValueError(f"expected one example, got {size}")
        for parameter in self._parameters.values():
            parameter.grad = None
        loss = losses().sum()
        if loss.requires_grad:
            # Reentrant activation checkpointing does not support autograd.grad.
            loss.backward()  # type: ignore[no-untyped-call]
        grads = {}
        for name, parameter in self._parameters.items():
            grads[name] = upcast_half(
                torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
            )
            parameter.grad = None
        # Elementwise operations only: TF32 and autocast do not round them.
        squared_K1 = torch.stack([grad.square().sum() for grad in grads.values()])[:, None]
        squared_1 = squared_K1.sum(0)
        factors_K1, _ = clip_factors((squared_K1 if bound.per_layer else squared_1[None]).sqrt(), bound)
        factors = factors_K1[:, 0].expand(len(grads)).tolist()
        sums = {
            name: grad * factor if factor else torch.zeros_like(grad)
            for (name, grad), factor in zip(grads.items(), factors, strict=True)
        }
        return ClippedSums(sums, squared_1.sqrt())


def trainable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """The parameters that are trained, by name."""
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
