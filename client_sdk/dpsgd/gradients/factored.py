"""Factored per-sample gradients, whose norms and weighted sums can be computed without materialising them.

The factors are a layer's activations and backprops (Goodfellow 2015, arXiv 1510.01799; ghost clipping: Li et al. 2022,
arXiv 2110.05679). Shape suffixes: B examples, T and S positions (such as tokens), I input features, O output features,
G groups of a convolution, X and Y any dimensions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache, partial

import torch
from torch import Tensor

from .per_sample_gradients import DenseGradient, PerSampleGradient, keep_rows, multiply_batched, upcast_half
from .products import multiply_rows

# A malicious server can choose weights for which the terms of a per-sample gradient nearly cancel. In float32, the sum
# and its norm are then rounding error, which clipping does not bound. Norms are therefore floored at this fraction of
# their upper bound, or at the square root of this fraction if they are computed from Gram matrices.
NORM_FLOOR = 2.0**-12

_HALF = (torch.float16, torch.bfloat16)
_TRUNCATION = 2.0**-27  # the most that a tensor core's float32 sum loses per term, relative to the sum of magnitudes
_NEGLIGIBLE = 1e-20  # a squared norm far below that of the smallest clip norm
_NARROW = 16  # a product with fewer columns, as for LoRA's B, is faster to compute transposed


@dataclass(frozen=True, slots=True)
class LinearGradient:
    """Per-sample gradients of a linear weight: outer products of backprops and activations, summed over positions.

    The factors may be in bfloat16. Their products are exact in float32, in which tensor cores add them up.
    """

    input_BTI: Tensor
    grad_BTO: Tensor

    def materialise(self) -> Tensor:
        if self.input_BTI.shape[2] < min(_NARROW, self.grad_BTO.shape[2]):
            return multiply_wide(self.input_BTI.mT, self.grad_BTO).mT.contiguous()
        return multiply_wide(self.grad_BTO.mT, self.input_BTI)

    def squared_norms(self) -> Tensor:
        positions, inputs, outputs = *self.input_BTI.shape[1:], self.grad_BTO.shape[2]
        if positions == 1:
            grads_B, inputs_B = (upcast_half(one).square().sum((1, 2)) for one in (self.grad_BTO, self.input_BTI))
            return grads_B * inputs_B + bound_underflow(grads_B, inputs_B, inputs + outputs)
        if positions * positions < inputs * outputs:
            return compute_gram_norms(self.grad_BTO[:, None], self.input_BTI[:, None])
        return self.materialise().square().sum((1, 2)).maximum(NORM_FLOOR**2 * self.squared_norm_bound())

    def squared_norm_bound(self) -> Tensor:
        """Return an upper bound on each squared norm that ignores cancellation, [B]."""
        return squared_norm_bound(self.grad_BTO, self.input_BTI)

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        grad_BTO, input_BTI, factors_B11 = self.grad_BTO, self.input_BTI, factors_B[:, None, None]
        if grad_BTO.dtype not in _HALF:
            return multiply_rows((grad_BTO * factors_B11).flatten(0, 1).T, input_BTI.flatten(0, 1))
        if input_BTI.shape[2] < grad_BTO.shape[2]:
            return LinearGradient(grad_BTO, input_BTI).weighted_sum(factors_B).T
        # Rounding a scaled factor would undo a cancellation that the norm has counted on, so its error is summed too.
        rounded = torch.mul(grad_BTO, factors_B11, out=grad_BTO.new_empty(grad_BTO.shape))
        error = torch.addcmul(rounded, grad_BTO, factors_B11, value=-1, out=torch.empty_like(rounded))
        rows_NI = input_BTI.flatten(0, 1)
        first, second = (multiply_wide(one.flatten(0, 1).T, rows_NI) for one in (rounded, error))
        return first.sub_(second)

    def select(self, kept_B: Tensor) -> LinearGradient:
        return LinearGradient(keep_rows(self.input_BTI, kept_B), keep_rows(self.grad_BTO, kept_B))


@dataclass(frozen=True, slots=True)
class EmbeddingGradient:
    """Per-sample gradients of an embedding: backprops added to the indexed rows. Negative ids are ignored."""

    ids_BT: Tensor
    grad_BTO: Tensor
    num_rows: int

    def materialise(self) -> Tensor:
        table = self.grad_BTO.new_zeros(len(self.ids_BT), self.num_rows, self.grad_BTO.shape[2])
        ids_BT1 = self.ids_BT.clamp_min(0)[..., None]
        return table.scatter_add_(1, ids_BT1.expand_as(self.grad_BTO), self._unpadded())

    def squared_norms(self) -> Tensor:
        # Add up the backprops of equal ids in one row. torch.unique would wait for a GPU.
        ids_BT, grad_BTO = self.ids_BT.contiguous(), self._unpadded()
        places_BT = torch.searchsorted(ids_BT.sort(1).values, ids_BT)
        rows_BTO = torch.zeros_like(grad_BTO).scatter_add_(1, places_BT[..., None].expand_as(grad_BTO), grad_BTO)
        return rows_BTO.square_().sum((1, 2)).maximum(NORM_FLOOR**2 * _bound_rows(grad_BTO))

    def squared_norm_bound(self) -> Tensor:
        """Return an upper bound on each squared norm that ignores cancellation, [B]."""
        return _bound_rows(self._unpadded())

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        grad = (self._unpadded() * factors_B[:, None, None]).flatten(0, 1)
        table = grad.new_zeros(self.num_rows, grad.shape[1])
        ids = self.ids_BT.clamp_min(0).reshape(-1, 1)
        return table.scatter_add_(0, ids.expand_as(grad), grad)  # several times faster than index_add_ on a CPU

    def select(self, kept_B: Tensor) -> EmbeddingGradient:
        return EmbeddingGradient(self.ids_BT.masked_fill(~kept_B[:, None], -1), self.grad_BTO, self.num_rows)

    def slice_rows(self, rows: range) -> EmbeddingGradient:
        """Return the gradients of the embedding shard that holds ``rows``."""
        elsewhere_BT = (self.ids_BT < rows.start) | (self.ids_BT >= rows.stop)
        return EmbeddingGradient((self.ids_BT - rows.start).masked_fill(elsewhere_BT, -1), self.grad_BTO, len(rows))

    def _unpadded(self) -> Tensor:
        return self.grad_BTO.where((self.ids_BT >= 0)[..., None], 0)


def _bound_rows(grad_BTO: Tensor) -> Tensor:
    norms_BT: Tensor = torch.linalg.vector_norm(grad_BTO, dim=2)
    return norms_BT.sum(1).square()


@dataclass(frozen=True, slots=True)
class TiedGradient:
    """Per-sample gradients of a weight that is tied between an embedding and a linear layer."""

    rows: EmbeddingGradient
    outer: LinearGradient

    def materialise(self) -> Tensor:
        return self.rows.materialise() + self.outer.materialise()

    def squared_norms(self) -> Tensor:
        ids_BT = self.rows.ids_BT
        products_BTS = multiply_batched(self.rows.grad_BTO, upcast_half(self.outer.input_BTI).mT)
        looked_up_BTS = self.outer.grad_BTO.mT.gather(
            1, ids_BT.clamp_min(0)[..., None].expand(-1, -1, self.outer.grad_BTO.shape[1])
        ).masked_fill((ids_BT < 0)[..., None], 0)
        both_B = (
            self.rows.squared_norms() + self.outer.squared_norms() + 2 * inner(products_BTS, upcast_half(looked_up_BTS))
        )
        return both_B.maximum(NORM_FLOOR * (self.rows.squared_norm_bound() + self.outer.squared_norm_bound()))

    def weighted_sum(self, factors_B: Tensor) -> Tensor:
        return self.rows.weighted_sum(factors_B) + self.outer.weighted_sum(factors_B)

    def select(self, kept_B: Tensor) -> TiedGradient:
        return TiedGradient(self.rows.select(kept_B), self.outer.select(kept_B))


def linear_gradient(input_BTI: Tensor, grad_BTO: Tensor) -> PerSampleGradient:
    """Return the per-sample gradients of a linear weight, materialised if they are no larger than their factors.

    That is the case for LoRA matrices, whose activations and backprops can then be freed during the backward pass.
    """
    dtype = torch.promote_types(input_BTI.dtype, grad_BTO.dtype)
    gradient = LinearGradient(input_BTI.to(dtype), grad_BTO.to(dtype))
    positions, inputs, outputs = *input_BTI.shape[1:], grad_BTO.shape[2]
    return DenseGradient(gradient.materialise()) if inputs * outputs <= positions * (inputs + outputs) else gradient


def factor_linear(input_BTI: Tensor, grad_BTO: Tensor) -> LinearGradient:
    """Return the factors of a linear weight's gradients, which keep their dtype if tensor cores can multiply them."""
    if input_BTI.dtype == grad_BTO.dtype == torch.bfloat16 and has_wide_products(input_BTI.device):
        return LinearGradient(input_BTI, grad_BTO)
    return LinearGradient(upcast_half(input_BTI), upcast_half(grad_BTO))


@cache
def has_wide_products(device: torch.device) -> bool:
    """Return whether the device multiplies bfloat16 matrices into a float32 result. That needs PyTorch 2.8."""
    has_operator = hasattr(torch.ops.aten.bmm, "dtype") and device.type == "cuda" and bool(torch.version.cuda)
    return has_operator and torch.cuda.get_device_capability(device)[0] >= 8


def multiply_wide(left: Tensor, right: Tensor) -> Tensor:
    """Return ``left @ right`` in at least float32. The operands have the same leading dimensions."""
    if left.dtype not in _HALF or left.shape[-1] == 1 or not has_wide_products(left.device):
        return multiply_batched(upcast_half(left), upcast_half(right))
    if left.dim() == 2:
        return torch.mm(left, right, torch.float32)
    products = torch.bmm(left.flatten(0, -3), right.flatten(0, -3), torch.float32)
    return products.view(*left.shape[:-1], -1)


def sum_gradients(uses: Sequence[PerSampleGradient]) -> PerSampleGradient:
    """Sum the per-sample gradients from all uses of one parameter."""
    if len(uses) == 1:
        return uses[0]
    outers, rows = (
        [use for use in uses if isinstance(use, LinearGradient)],
        [use for use in uses if isinstance(use, EmbeddingGradient)],
    )
    if len(outers) + len(rows) < len(uses):
        return DenseGradient(sum((use.materialise() for use in uses[1:]), uses[0].materialise()))
    # Concatenating along the position dimension sums factored gradients.
    if not rows:
        return _concatenate(outers)
    table = EmbeddingGradient(
        torch.cat([u.ids_BT for u in rows], 1), torch.cat([u.grad_BTO for u in rows], 1), rows[0].num_rows
    )
    return TiedGradient(table, _concatenate(outers)) if outers else table


def _concatenate(uses: Sequence[LinearGradient]) -> LinearGradient:
    if len(uses) == 1:
        return uses[0]
    return LinearGradient(torch.cat([use.input_BTI for use in uses], 1), torch.cat([use.grad_BTO for use in uses], 1))


def squared_norm_bound(grads: Tensor, inputs: Tensor) -> Tensor:
    """Return the Cauchy-Schwarz bound Σ|g|² Σ|x|² for backprops [..., T, O] and activations [..., T, I]."""
    norm = partial(torch.linalg.vector_norm, dim=(-2, -1), dtype=torch.promote_types(grads.dtype, torch.float32))
    norms: Tensor = norm(grads) * norm(inputs)
    return norms.square()


def compute_gram_norms(grad_BGTO: Tensor, input_BGTI: Tensor) -> Tensor:
    """Return the squared norms of a weight with G groups from Gram matrices, with margins for rounding, [B]."""
    grams = multiply_wide(grad_BGTO, grad_BGTO.mT), multiply_wide(input_BGTI, input_BGTI.mT)
    grads_BG, inputs_BG = (gram.diagonal(dim1=2, dim2=3).sum(2) for gram in grams)
    lost_BG = bound_underflow(grads_BG, inputs_BG, grad_BGTO.shape[2:].numel() + input_BGTI.shape[2:].numel())
    bound_BG = grads_BG * inputs_BG
    if grad_BGTO.dtype in _HALF:
        lost_BG.add_(bound_BG, alpha=_TRUNCATION * (grad_BGTO.shape[3] + input_BGTI.shape[3]))
    return inner(*grams).maximum(NORM_FLOOR * bound_BG.sum(1)) + lost_BG.sum(1)


def bound_underflow(squared_grads: Tensor, squared_inputs: Tensor, num_values: int) -> Tensor:
    """Bound what a product of two squared norms loses if the squares of one factor underflow.

    A server can make the other factor so large that the gradient still exceeds the clip norm. A negligible loss is
    left out, so that a zero gradient has the norm zero.
    """
    lost = (squared_grads + squared_inputs) * (num_values * torch.finfo(squared_grads.dtype).tiny)
    return torch.where(lost < _NEGLIGIBLE, 0, lost)


def inner(left_BXY: Tensor, right_BXY: Tensor) -> Tensor:
    """Return the Frobenius inner product for each example, [B]."""
    products_B: Tensor = torch.linalg.vecdot(left_BXY.flatten(1), right_BXY.flatten(1))
    return products_B
