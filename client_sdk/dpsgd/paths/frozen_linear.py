"""Run frozen linear layers with oneDNN on AMD processors with AVX-512. With LoRA, their products are most of a step.

It is about twice as fast there as PyTorch's default, MKL. Shape suffixes: I input features, O output features.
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
from ..gradients.products import mixes_rows

LINEAR_FUNCTIONS = frozenset({functional.linear, torch.addmm})
_MIN_PRODUCTS = 1 << 26  # smaller layers gain less than a custom backward pass costs


class FrozenLinears:
    """The frozen linear layers of one pass.

    Attributes:
        is_last_backward: Whether the backward pass may use oneDNN, which cannot run under ``vmap`` or ``create_graph``.
    """

    is_last_backward = False

    def run(self, func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Tensor | None:
        """Run one of ``LINEAR_FUNCTIONS``, or return None unless it is a large frozen layer on such a processor."""
        if kwargs or len(args) < 2:
            return None
        input, weight, *others = args if func is functional.linear else (*args[1:], args[0])
        frozen = [weight, *(bias for bias in others if bias is not None)]
        if not (_is_ordinary(input) and input.requires_grad and all(map(_is_frozen, frozen)) and weight.dim() == 2):
            return None
        if input.shape[:-1].numel() * weight.numel() < _MIN_PRODUCTS or _is_transformed() or not _prefers_onednn():
            return None
        weight_OI = weight if func is functional.linear else weight.T
        if (func is not functional.linear and input.dim() != 2) or not _fits_onednn(input, weight_OI, *others):
            return None
        if mixes_rows(input.device, input.dtype):
            return None
        call = partial(_multiply, input, weight_OI, *others)
        output: Tensor = _FrozenLinear.apply(input, weight_OI, call, self._backpropagate)  # type: ignore[no-untyped-call]
        return output

    def _backpropagate(self, grad: Tensor, weight_OI: Tensor) -> Tensor:
        if self.is_last_backward and _fits_onednn(grad, weight_OI.T):
            return _multiply(grad, weight_OI.T)
        return grad @ weight_OI


class _FrozenLinear(torch.autograd.Function):
    """The result of ``call``, with ``backpropagate`` as its backward pass."""

    @staticmethod
    def forward(ctx: Any, _input: Tensor, weight_OI: Tensor, call: Callable[[], Tensor], backpropagate: Any) -> Tensor:
        ctx.save_for_backward(weight_OI)
        ctx.backpropagate = backpropagate
        return call().detach()  # not a view, so later in-place operations are allowed

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        return ctx.backpropagate(grads[0], *ctx.saved_tensors), None, None, None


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


def _multiply(input: Tensor, weight_OI: Tensor, bias_O: Tensor | None = None) -> Tensor:
    """Return ``functional.linear``. The operator ignores the strides of a bias, so it gets none."""
    rows = input.reshape(-1, input.shape[-1]).contiguous()
    output: Tensor = torch.ops.mkldnn._linear_pointwise(rows, weight_OI, None, "none", [], "")
    return (output if bias_O is None else output.add_(bias_O)).view(*input.shape[:-1], len(weight_OI))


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
