"""Per-sample gradients of convolution weights, computed from unfolded input patches.

Shape suffixes: B examples, G groups, T output positions and, per group, I patch values and O output channels.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from .factored import NORM_FLOOR, LinearGradient, compute_gram_norms, factor_linear, squared_norm_bound
from .per_sample_gradients import DenseGradient, PerSampleGradient, keep_rows, multiply_batched, upcast_half

# Patch values in memory at a time: few enough for a CPU's cache, and enough to occupy a GPU.
_CPU_CHUNK, _GPU_CHUNK = 1 << 18, 1 << 26
_MIN_INDEXED = 8  # examples; an index of the patches costs as much as unfolding a few


@dataclass(frozen=True, slots=True)
class Convolution:
    """The weight shape and the settings of a convolution in one to three dimensions."""

    shape: torch.Size
    stride: Sequence[int]
    padding: Sequence[int] | str
    dilation: Sequence[int]
    groups: int

    @classmethod
    def of(cls, shape: torch.Size, stride: Any, padding: Any, dilation: Any, groups: int) -> Convolution:
        """Read the arguments of ``conv2d`` and its relatives, where one number stands for all dimensions."""

        def each(value: Any) -> Sequence[int]:
            values = (value,) if isinstance(value, int) else tuple(value)
            return values * (len(shape) - 2) if len(values) == 1 else values

        return cls(shape, each(stride), padding if isinstance(padding, str) else each(padding), each(dilation), groups)


@dataclass(frozen=True, slots=True)
class ConvGradient:
    """Per-sample kernel gradients, stored as the layer's input and output gradient, both [B, channels, ...]."""

    layer: Convolution
    input_B: Tensor
    grad_B: Tensor

    def materialise(self) -> Tensor:
        parts = [multiply_batched(grad_BGOT, patches_BGIT.mT) for patches_BGIT, grad_BGOT in self._chunks()]
        return torch.cat(parts).reshape(-1, *self.layer.shape)

    def squared_norms(self) -> Tensor:
        return torch.cat([_squared_norms(patches_BGIT, grad_BGOT) for patches_BGIT, grad_BGOT in self._chunks()])

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        # Use the same patches as the norm. Convolution kernels may round differently (TF32, Winograd, FFT).
        shape, groups = self.layer.shape, self.layer.groups
        sums_GOI = self.grad_B.new_zeros(groups, shape[0] // groups, shape[1:].numel())
        scaled = replace(self, grad_B=self.grad_B * factors_B.reshape(-1, *[1] * (self.grad_B.dim() - 1)))
        for patches_BGIT, grad_BGOT in scaled._chunks():
            sums_GOI.baddbmm_(grad_BGOT.movedim(0, 2).flatten(2), patches_BGIT.movedim(0, 2).flatten(2).mT)
        return sums_GOI.reshape(shape)

    def select(self, kept_B: Tensor) -> ConvGradient:
        return replace(self, input_B=keep_rows(self.input_B, kept_B), grad_B=keep_rows(self.grad_B, kept_B))

    def _chunks(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield patches [b, groups, I, T] and output gradients [b, groups, O, T] for b examples at a time."""
        groups = self.layer.groups
        kernel = self.layer.shape[1:].numel() * groups
        chunk = _CPU_CHUNK if self.grad_B.is_cpu else _GPU_CHUNK
        size = max(1, chunk // max(1, kernel * self.grad_B.shape[2:].numel()))
        index_GTI = None
        if self.grad_B.is_cpu and min(size, len(self.grad_B)) >= _MIN_INDEXED:
            index_GTI = _index_patches(self.layer, self.input_B)
        for input_B, grad_B in zip(torch.split(self.input_B, size), torch.split(self.grad_B, size), strict=True):
            padded_B = _pad(self.layer, input_B)
            if index_GTI is None:
                patches_BGIT = _unfold(self.layer, padded_B)
            else:
                patches_BGIT = padded_B.flatten(1).index_select(1, index_GTI.flatten()).view(-1, *index_GTI.shape).mT
            yield patches_BGIT, grad_B.reshape(len(grad_B), groups, -1, grad_B.shape[2:].numel())


def kernel_gradient(layer: Convolution, input_B: Tensor, grad_B: Tensor) -> PerSampleGradient:
    """Return per-sample kernel gradients, materialised if that takes no more memory than their factors."""
    gradient = ConvGradient(layer, input_B, grad_B)
    small = layer.shape.numel() <= input_B[0].numel() + grad_B[0].numel()
    return DenseGradient(gradient.materialise()) if small else gradient


def factor_kernel(layer: Convolution, input_B: Tensor, grad_B: Tensor) -> PerSampleGradient:
    """Return per-sample kernel gradients as factors. A GPU unfolds the patches only once."""
    if input_B.is_cpu or layer.groups > 1:
        return ConvGradient(layer, upcast_half(input_B), upcast_half(grad_B))
    gradient = factor_linear(_unfold(layer, _pad(layer, input_B))[:, 0].mT, grad_B.flatten(2).mT)
    return _PatchGradient(gradient, layer.shape)


@dataclass(frozen=True, slots=True)
class _PatchGradient:
    """A kernel's gradients as those of a linear layer on its patches."""

    patches: LinearGradient
    shape: torch.Size

    def materialise(self) -> Tensor:
        return self.patches.materialise().view(-1, *self.shape)

    def squared_norms(self) -> Tensor:
        return self.patches.squared_norms()

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        return self.patches.weighted_sum(factors_B).reshape(self.shape)

    def select(self, kept_B: Tensor) -> _PatchGradient:
        return replace(self, patches=self.patches.select(kept_B))


def _squared_norms(patches_BGIT: Tensor, grad_BGOT: Tensor) -> Tensor:
    inputs, positions, outputs = *patches_BGIT.shape[2:], grad_BGOT.shape[2]
    if positions * positions < inputs * outputs:
        return compute_gram_norms(grad_BGOT.mT, patches_BGIT.mT)
    # Norms are floored relative to this upper bound, so that rounding errors cannot escape clipping.
    bound_B = squared_norm_bound(grad_BGOT, patches_BGIT).sum(1)
    return multiply_batched(grad_BGOT, patches_BGIT.mT).square().sum((1, 2, 3)).maximum(NORM_FLOOR**2 * bound_B)


def _pad(layer: Convolution, input_B: Tensor) -> Tensor:
    if layer.padding == "valid" or not any(layer.padding):
        return input_B
    spans = [d * (k - 1) for d, k in zip(layer.dilation, layer.shape[2:], strict=True)]
    sides = (
        [(span // 2, span - span // 2) for span in spans]
        if layer.padding == "same"
        else [(int(side), int(side)) for side in layer.padding]
    )
    return functional.pad(input_B, list(itertools.chain(*reversed(sides))))


def _unfold(layer: Convolution, padded_B: Tensor) -> Tensor:
    """Unfold the input to [B, groups, I, T], with I ordered like ``weight.flatten(1)``."""
    dims = padded_B.dim() - 2
    views = padded_B.reshape(len(padded_B), layer.groups, -1, *padded_B.shape[2:])
    for dim, (size, stride, dilation) in enumerate(zip(layer.shape[2:], layer.stride, layer.dilation, strict=True)):
        views = views.unfold(3 + dim, dilation * (size - 1) + 1, stride)[..., ::dilation]
    # views is [B, groups, inputs, *positions, *kernel]. Move positions last, so that whole rows are copied.
    order = (0, 1, 2, *range(3 + dims, 3 + 2 * dims), *range(3, 3 + dims))
    return views.permute(order).flatten(3 + dims).flatten(2, 2 + dims)


def _index_patches(layer: Convolution, input_B: Tensor) -> Tensor:
    """Return the place of each patch value in a padded example, [G, T, I].

    The rows of a small feature map are so short that a CPU gathers their values faster than it copies them.
    """
    shape = _pad(layer, input_B[:1]).shape
    places = torch.arange(shape.numel(), device=input_B.device).view(shape)
    return _unfold(layer, places)[0].mT.contiguous()
