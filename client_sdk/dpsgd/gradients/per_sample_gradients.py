"""The gradients of one parameter for each example. Shape suffixes: B examples, P the parameter's shape."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from functools import cache
from typing import Any, Protocol

import torch
from torch import Tensor

LOSS = "a record's loss"  # an entry among the gradients; the spaces set it apart from parameter names

_HALF = (torch.float16, torch.bfloat16)


class PerSampleGradient(Protocol):
    """Gradients of one parameter for each of B examples."""

    def materialise(self) -> Tensor:
        """Return the full per-sample gradients, [B, *parameter shape]; ``grad_sample`` in Opacus."""

    def squared_norms(self) -> Tensor:
        """Return the squared per-sample norms, [B]."""

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        """Scale each gradient by its factor and sum over the examples."""

    def select(self, kept_B: Tensor) -> PerSampleGradient:
        """Zero the gradients outside the boolean mask ``kept_B``. Indexing with it would wait for a GPU."""


@dataclass(frozen=True, slots=True)
class DenseGradient:
    """Materialised per-sample gradients, for vectors and for tensors no larger than their factors."""

    grad_BP: Tensor

    def materialise(self) -> Tensor:
        return self.grad_BP

    def squared_norms(self) -> Tensor:
        if self.grad_BP.is_cpu:  # its vector_norm adds the values up one by one, which loses precision
            return self._flat().square().sum(1)
        norms_B: Tensor = torch.linalg.vector_norm(self._flat(), dim=1)
        return norms_B.square()

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        return (factors_B.to(self.grad_BP.dtype) @ self._flat()).reshape(self.grad_BP.shape[1:])

    def select(self, kept_B: Tensor) -> DenseGradient:
        return DenseGradient(keep_rows(self.grad_BP, kept_B))

    def _flat(self) -> Tensor:
        return self.grad_BP.reshape(len(self.grad_BP), self.grad_BP.shape[1:].numel())


@dataclass(frozen=True, slots=True)
class ZeroGradient:
    """Per-sample gradients of an unused parameter."""

    zeros_B: Tensor
    shape: tuple[int, ...]

    def materialise(self) -> Tensor:
        return self.zeros_B.new_zeros(len(self.zeros_B), *self.shape)

    def squared_norms(self) -> Tensor:
        return self.zeros_B

    def weighted_sum(self, _factors_B: Tensor) -> Tensor:
        return self.zeros_B.new_zeros(self.shape)

    def select(self, _kept_B: Tensor) -> ZeroGradient:
        return self


def upcast_half(values: Tensor) -> Tensor:
    """Convert float16 and bfloat16 to float32, and leave other dtypes unchanged."""
    return values.float() if values.dtype in _HALF else values


def list_factors(gradient: Any) -> list[Tensor]:
    """Return the tensors in which a ``PerSampleGradient`` is stored. Each has one row per example."""
    if isinstance(gradient, Tensor):
        return [gradient]
    return [factor for name in _list_parts(gradient.__class__) for factor in list_factors(getattr(gradient, name))]


def replace_factors(gradient: Any, factors: Iterator[Tensor]) -> Any:
    """Return a gradient of the same kind with the next of ``factors``, in the order of ``list_factors``."""
    if isinstance(gradient, Tensor):
        return next(factors)
    parts = {name: replace_factors(getattr(gradient, name), factors) for name in _list_parts(gradient.__class__)}
    return replace(gradient, **parts)


@cache
def _list_parts(kind: Any) -> list[str]:
    return [one.name for one in fields(kind) if str(one.type).endswith(("Tensor", "Gradient"))]


def keep_rows(values_B: Tensor, kept_B: Tensor) -> Tensor:
    """Return ``values_B`` with zeros in the rows outside the boolean mask ``kept_B``."""
    return torch.where(kept_B.reshape(-1, *[1] * (values_B.dim() - 1)), values_B, 0)


def multiply_batched(left: Tensor, right: Tensor) -> Tensor:
    """Return ``left @ right``. Outer products avoid ``bmm``, for which PyTorch needs a C compiler on a GPU."""
    if left.shape[-1] == 1:
        return left * right
    return left @ right
