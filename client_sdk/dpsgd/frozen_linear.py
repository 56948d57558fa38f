"""A backward pass for frozen linear layers that skips the rows whose output gradient is zero.

Such rows belong to padding and, in a classifier that reads one token, to all other tokens of the last block. With LoRA,
the input gradients of frozen layers are most of the backward pass. Only a CPU can find the rows without waiting.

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

from .fallback import is_checkpointed

LINEAR_FUNCTIONS = frozenset({functional.linear, torch.addmm})
_MIN_PRODUCTS = 1 << 26  # smaller layers gain less than a custom backward pass costs
_MAX_NONZERO = 0.85  # beyond this fraction of the rows, gathering them costs more than it saves
_MAX_MISSES = 3  # attention has dense gradients for keys and values, and may have sparse ones for queries


class FrozenLinears:
    """The frozen linear layers of a model, numbered in the order of their calls in a forward pass.

    The search for zero rows starts at the last layer and ends after a few that have none. The next pass leaves the
    layers before those to autograd. This history, like the choice to skip rows, changes only rounding and speed.

    Attributes:
        may_skip: Whether backward passes skip rows. Those that do cannot run under ``vmap`` or ``create_graph``.
    """

    def __init__(self) -> None:
        self.may_skip = False
        self._calls = self._misses = self._first = self._search_end = 0

    def begin(self) -> None:
        """Start a forward pass."""
        self.may_skip, self._first = False, self._search_end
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
        weight_OI = weight if func is functional.linear else weight.T
        call, backpropagate = partial(func, *args), partial(self._backpropagate, self._calls)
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
                return grad_RI.index_copy_(0, rows, grad_RO.index_select(0, rows) @ weight_OI)
            self._misses += 1
            if self._misses == _MAX_MISSES:
                self._search_end = number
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
