"""Run frozen linear layers faster on a CPU. With LoRA, their matrix products are most of a step.

The backward pass skips the rows whose output gradient is zero. Such rows belong to padding and, in a classifier that
reads one token, to all other tokens of the last block. Only a CPU can find the rows without waiting.

On AMD processors with AVX-512, both passes use oneDNN, which is about twice as fast there as PyTorch's default, MKL.

Shape suffixes: R rows (examples times positions), I input features, O output features.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd import forward_ad
from torch.nn import functional

from ..gradients.fallback import is_checkpointed
from ..vmap.products import mixes_rows

LINEAR_FUNCTIONS = frozenset({functional.linear, torch.addmm})
_MIN_PRODUCTS = 1 << 26  # smaller layers gain less than a custom backward pass costs
_MAX_NONZERO = 0.85  # beyond this fraction of the rows, gathering them costs more than it saves
_TILE_ROWS = 128  # oneDNN compiles and keeps a kernel for each shape, and Poisson batches have many sizes
_MAX_MISSES = 3  # attention has dense gradients for keys and values, and may have sparse ones for queries


class FrozenLinears:
    """The frozen linear layers of a model, numbered in the order of their calls in a forward pass.

    The search for zero rows starts at the last layer and ends after a few that have none. Without oneDNN, the next pass
    leaves the layers before those to autograd. This history, like the choice to skip rows, changes only rounding and
    speed.

    Attributes:
        may_skip: Whether backward passes skip rows and use oneDNN, which cannot run under ``vmap`` or ``create_graph``.
    """

    def __init__(self) -> None:
        self.may_skip = self._uses_onednn = False
        self._calls = self._misses = self._first = self._search_end = 0

    def begin(self) -> None:
        """Start a forward pass."""
        self.may_skip, self._uses_onednn = False, _prefers_onednn()
        self._first = 0 if self._uses_onednn else self._search_end
        self._calls = self._misses = self._search_end = 0

    def run(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
        """Run one of ``LINEAR_FUNCTIONS``, or return None unless it is a large frozen layer on a CPU."""
        self._calls += 1
        if self._calls < self._first or kwargs or len(args) < 2:
            return None
        input, weight, *others = args if func is functional.linear else (*args[1:], args[0])
        frozen = [weight, *(bias for bias in others if bias is not None)]
        if not (_is_ordinary(input) and input.requires_grad and all(map(_is_frozen, frozen)) and weight.dim() == 2):
            return None
        if input.shape[:-1].numel() * weight.numel() < _MIN_PRODUCTS or _is_transformed():
            return None
        if mixes_rows(input.device, input.dtype):
            return None
        weight_OI = weight if func is functional.linear else weight.T
        call, backpropagate = partial(func, *args), partial(self._backpropagate, self._calls)
        is_valid = func is functional.linear or input.dim() == 2
        if self._uses_onednn and is_valid and _fits_onednn(input, weight_OI, *others):
            call = partial(_multiply_tiles, input, weight_OI, *others)
        output: Tensor = _FrozenLinear.apply(input, weight_OI, call, backpropagate)  # type: ignore[no-untyped-call]
        return output

    def _backpropagate(self, number: int, grad_RO: Tensor, weight_OI: Tensor) -> Tensor:
        """Return a layer's input gradient, [R, I]."""
        if self.may_skip and self._misses < _MAX_MISSES:
            # Several times faster than any(). NaN counts as nonzero.
            rows = grad_RO.amax(1).logical_or(grad_RO.amin(1)).nonzero()[:, 0]
            # The choice depends on all examples, so it must not change the result of any: 0 * inf is NaN, not zero.
            if len(rows) <= _MAX_NONZERO * len(grad_RO) and weight_OI.sum().isfinite():
                self._misses = 0
                grad_RI = grad_RO.new_zeros(len(grad_RO), weight_OI.shape[1])
                return grad_RI.index_copy_(0, rows, self._multiply(grad_RO.index_select(0, rows), weight_OI))
            self._misses += 1
            if self._misses == _MAX_MISSES:
                self._search_end = number
        return self._multiply(grad_RO, weight_OI)

    def _multiply(self, grad_RO: Tensor, weight_OI: Tensor) -> Tensor:
        if self.may_skip and self._uses_onednn and _fits_onednn(grad_RO, weight_OI.T):
            return _multiply_tiles(grad_RO, weight_OI.T)
        return grad_RO @ weight_OI


class _FrozenLinear(torch.autograd.Function):
    """The result of ``call``, with ``backpropagate`` as its backward pass."""

    @staticmethod
    def forward(ctx: Any, _input: Tensor, weight_OI: Tensor, call: Callable[[], Tensor], backpropagate: Any) -> Tensor:
        ctx.save_for_backward(weight_OI)
        ctx.backpropagate = backpropagate
        return call().detach()  # not a view, so later in-place operations are allowed

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        *positions, outputs = grads[0].shape
        grad_RI = ctx.backpropagate(grads[0].reshape(-1, outputs), *ctx.saved_tensors)
        return grad_RI.view(*positions, -1), None, None, None


def _prefers_onednn() -> bool:
    capabilities: Mapping[str, Any] = getattr(torch.cpu, "get_capabilities", dict)()  # older versions of torch lack it
    if not (capabilities.get("cpu_name", "").startswith("AMD") and capabilities.get("avx512_f")):
        return False
    return bool(torch.backends.mkldnn.enabled and hasattr(torch.ops.mkldnn, "_linear_pointwise"))


def _fits_onednn(input: Tensor, weight_OI: Tensor, bias_O: Tensor | None = None) -> bool:
    """Return whether the operands are those of an ordinary float32 layer. PyTorch broadcasts or refuses others."""
    if bias_O is not None and (bias_O.shape != weight_OI.shape[:1] or bias_O.dtype != torch.float32):
        return False
    dense = weight_OI.is_contiguous() or weight_OI.T.is_contiguous()
    return dense and input.dtype == weight_OI.dtype == torch.float32 and input.shape[-1:] == weight_OI.shape[1:]


def _multiply_tiles(input: Tensor, weight_OI: Tensor, bias_O: Tensor | None = None) -> Tensor:
    """Return ``functional.linear``, computed by oneDNN except for the rows that do not fill a tile."""
    input_RI = input.reshape(-1, input.shape[-1])
    output_RO = input_RI.new_empty(len(input_RI), len(weight_OI))
    for start in range(0, len(input_RI), _TILE_ROWS):
        tile, result = input_RI[start : start + _TILE_ROWS], output_RO[start : start + _TILE_ROWS]
        if len(tile) == _TILE_ROWS:  # the operator ignores the strides of a bias, so it gets only dense operands
            product = torch.ops.mkldnn._linear_pointwise(tile.contiguous(), weight_OI, None, "none", [], "")
        else:
            product = tile @ weight_OI.T
        if bias_O is None:
            result.copy_(product)
        else:
            torch.add(product, bias_O, out=result)
    return output_RO.view(*input.shape[:-1], len(weight_OI))


def _is_ordinary(value: Any) -> bool:
    if type(value) not in (Tensor, nn.Parameter):
        return False
    return bool(value.is_cpu and value.is_floating_point() and value.layout == torch.strided and not value.is_nested)


def _is_frozen(value: Any) -> bool:
    return _is_ordinary(value) and not value.requires_grad


def _is_transformed() -> bool:
    """Return whether autocast, ``torch.func``, forward-mode AD or checkpointing expects the original function."""
    if torch.is_autocast_enabled("cpu") or torch._C._are_functorch_transforms_active():
        return True
    return forward_ad._current_level >= 0 or is_checkpointed()
