"""Built-in clippers, which sum clipped per-sample gradients in one forward and one backward pass."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor, nn

from ..gradients.per_sample_gradients import DenseGradient, PerSampleGradient, upcast_half
from ..gradients.provenance import force_eager
from ..loss.class_weights import ClassWeights, read_shares
from .clipping import ClipBound, ClippedSums, clip_and_sum, clip_factors, sum_rows
from .hooks import capture_gradients


class Clipper(Protocol):
    """A method of per-sample gradient clipping for one model."""

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """Clip and sum the gradients of ``size`` examples. ``losses()`` returns one loss per example, or the sum."""
        ...

    def capture(self, losses: Callable[[], Tensor], size: int) -> Mapping[str, PerSampleGradient]:
        """Run the first half of a call: return the unclipped gradients by name. Unused parameters may be missing.

        A loss with class weights adds the entry ``WEIGHTING``.
        """
        ...

    def clip(self, gradients: Mapping[str, PerSampleGradient], size: int, bound: ClipBound) -> ClippedSums:
        """Run the second half of a call, on the result of ``capture`` or on linear combinations of its examples."""
        ...


@dataclass(frozen=True, slots=True)
class GhostClipper:
    """Ghost clipping: computes norms and clipped sums from each layer's activations and backprops.

    Layers without a rule fall back to autograd. See ``capture_gradients`` for the errors.
    """

    model: nn.Module

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        return self.clip(self.capture(losses, size), size, bound)

    def capture(self, losses: Callable[[], Tensor], size: int) -> Mapping[str, PerSampleGradient]:
        return capture_gradients(self.model, losses, size)

    def clip(self, gradients: Mapping[str, PerSampleGradient], size: int, bound: ClipBound) -> ClippedSums:
        return clip_and_sum(trainable_parameters(self.model), gradients, size, bound)


class SingleExampleClipper:
    """A clipper for one example at a time. It uses plain autograd, so it supports any model and loss."""

    def __init__(self, model: nn.Module) -> None:
        self._parameters = trainable_parameters(model)

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        """Return the clipped gradient, or zeros if it is not finite. ``size`` must be 1."""
        used, weighting = self._differentiate(losses, size)
        grads = {
            name: used[name] if name in used else upcast_half(torch.zeros_like(parameter))
            for name, parameter in self._parameters.items()
        }
        # Elementwise operations only: TF32 and autocast do not round them. Shapes: K clipped groups, 1 example.
        squared, rows = [grad.square().sum()[None] for grad in grads.values()], bound.assign_rows(grads)
        squared_K1 = sum_rows(squared, rows, torch.zeros_like(squared[0]))
        shares_1 = read_shares(weighting, torch.ones_like(squared[0]))
        factors_K1, _ = clip_factors(squared_K1.sqrt() / shares_1, bound)
        # A non-finite gradient has the factor 0, which leaves zeros and NaN.
        sums = {
            name: grad.mul_(factors_K1[row, 0]).nan_to_num_()
            for (name, grad), row in zip(grads.items(), rows, strict=True)
        }
        return ClippedSums(sums, squared_K1.sum(0).sqrt() / shares_1)

    def capture(self, losses: Callable[[], Tensor], size: int) -> Mapping[str, PerSampleGradient]:
        grads, weighting = self._differentiate(losses, size)
        return {name: DenseGradient(grad[None]) for name, grad in grads.items()} | weighting

    def clip(self, gradients: Mapping[str, PerSampleGradient], size: int, bound: ClipBound) -> ClippedSums:
        return clip_and_sum(self._parameters, gradients, size, bound)

    def _differentiate(
        self, losses: Callable[[], Tensor], size: int
    ) -> tuple[dict[str, Tensor], dict[str, PerSampleGradient]]:
        if size != 1:
            raise ValueError(f"the single-example DP-SGD clipper expected one example, got {size}")
        for parameter in self._parameters.values():
            parameter.grad = None
        class_weights = ClassWeights()
        with force_eager():
            with class_weights:
                loss = losses().sum()
            if loss.requires_grad:
                # Reentrant activation checkpointing does not support autograd.grad.
                loss.backward()  # type: ignore[no-untyped-call]
        grads = {}
        for name, parameter in self._parameters.items():
            if parameter.grad is not None:
                grads[name] = upcast_half(parameter.grad.to_dense())
            parameter.grad = None
        return grads, class_weights.summarise(1)


class GraphClipper(SingleExampleClipper):
    """Lets each shape take its own path. It clips the gradients of a graph, of a batch, or of one example."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__(model)
        self._model = model

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        return (
            super().__call__(losses, size, bound) if size == 1 else self.clip(self.capture(losses, size), size, bound)
        )

    def capture(self, losses: Callable[[], Tensor], size: int) -> Mapping[str, PerSampleGradient]:
        return super().capture(losses, size) if size == 1 else capture_gradients(self._model, losses, size)


def trainable_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the parameters that require gradients, by name."""
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
