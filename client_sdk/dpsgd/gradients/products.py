"""Choose the kernels of matrix products, and avoid those that read a neighbour's row.

With AMX, oneDNN 3.12 multiplies the start of the next row by zero in bfloat16, so that NaN spreads between examples.
Each dtype is therefore tested once on each device. If it fails, its products are computed in a wider dtype, also in the
backward pass, and then rounded.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial, update_wrapper
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack, _pop_mode, _push_mode

from ...training.batch_types import map_batch
from .provenance import list_tensors

_NAMES = """
    addbmm addmm addmm_ addmv baddbmm baddbmm_ bilinear bmm conv1d conv2d conv3d conv_transpose1d conv_transpose2d
    conv_transpose3d einsum gru gru_cell inner linalg_matmul linear lstm lstm_cell matmul mm mv rnn_relu
    rnn_relu_cell rnn_tanh rnn_tanh_cell multi_head_attention_forward scaled_dot_product_attention tensordot __matmul__
    __rmatmul__
"""
_PRODUCTS = frozenset(_NAMES.split())
_IN_PLACE = frozenset({"addmm_", "baddbmm_"})
_WITHOUT_AUTOCAST = _IN_PLACE | {"addmv", "bilinear", "mv"}
_WIDER = {torch.bfloat16: torch.float32, torch.float16: torch.float32, torch.float32: torch.float64}
_SIZES = ((19, 7, 5), (19, 33, 50), (67, 100, 33), (35, 130, 258))  # rows, inputs and outputs that fill no tile
_FEWEST_PRODUCTS = 1 << 23  # for which oneDNN is faster


def multiply_rows(rows_NI: Tensor, weight_IO: Tensor, bias_O: Tensor | None = None) -> Tensor:
    """Return a linear layer's output, without autograd. On AMD processors, oneDNN is twice as fast as PyTorch's MKL."""
    is_large = (
        rows_NI.is_cpu and rows_NI.dtype == torch.float32 and len(rows_NI) * weight_IO.numel() >= _FEWEST_PRODUCTS
    )
    if is_large and (weight_IO.is_contiguous() or weight_IO.T.is_contiguous()) and _prefers_onednn():
        output_NO: Tensor = torch.ops.mkldnn._linear_pointwise(rows_NI.contiguous(), weight_IO.T, None, "none", [], "")
        return output_NO if bias_O is None else output_NO.add_(bias_O)  # the operator ignores the strides of a bias
    return rows_NI @ weight_IO if bias_O is None else torch.addmm(bias_O, rows_NI, weight_IO)


def _prefers_onednn() -> bool:
    capabilities: Mapping[str, Any] = getattr(torch.cpu, "get_capabilities", dict)()  # older versions of torch lack it
    is_amd = capabilities.get("cpu_name", "").startswith("AMD") and capabilities.get("avx512_f")
    return bool(is_amd and torch.backends.mkldnn.enabled and hasattr(torch.ops.mkldnn, "_linear_pointwise"))


def protect_rows(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the function to call with these arguments: ``func``, or a substitute if its kernel mixes rows."""
    if getattr(func, "__name__", "") not in _PRODUCTS or kwargs.get("out") is not None:
        return func
    with torch._C.DisableTorchFunction():
        tensors = [tensor for tensor in list_tensors([*args, *kwargs.values()]) if tensor.is_floating_point()]
        if not tensors or tensors[0].is_meta:
            return func
        device, dtype = tensors[0].device, tensors[0].dtype
    if dtype in _WIDER and torch.is_autocast_enabled(device.type) and func.__name__ not in _WITHOUT_AUTOCAST:
        dtype = torch.get_autocast_dtype(device.type)
    if dtype not in _WIDER or not mixes_rows(device, dtype):
        return func
    return update_wrapper(partial(_call_wider, func, device, dtype), func)


def widen_product(func: Any, name: str, dtype: torch.dtype, device: torch.device) -> Any:
    """Return the function that runs the named operator for all slots, or a substitute if its kernel mixes rows."""
    if name not in _PRODUCTS and not name.startswith(("convolution", "_scaled_dot_product")):
        return func
    if dtype not in _WIDER or not mixes_rows(device, dtype):
        return func

    def call(*args: Any, **kwargs: Any) -> Any:
        wide_args, wide_kwargs = map_batch(partial(_convert, _WIDER[dtype]), (args, kwargs))
        result = func(*wide_args, **wide_kwargs)
        return args[0].copy_(wide_args[0]) if name.endswith("_") else result  # the program rounds a new result

    return call


@cache
def mixes_rows(device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether NaN in some rows of a product changes the results or the gradients of other rows."""
    # A mode of the application can replace kernels, whereas those of foedus must not see synthetic values.
    modes = [mode for mode in _get_current_dispatch_mode_stack() if not type(mode).__module__.startswith("foedus.")]

    def test() -> bool:
        for mode in modes:
            _push_mode(mode)
        try:
            ones = partial(torch.ones, device=device, dtype=dtype)
            linear = (_spreads_nan(functional.linear, ones(n, i), ones(o, i), ones(o)) for n, i, o in _SIZES)
            return (
                any(linear)
                or _spreads_nan(torch.bmm, ones(3, 19, 33), ones(3, 33, 50))
                or _spreads_nan(functional.conv2d, ones(3, 33, 5, 5), ones(35, 33, 3, 3))
            )
        finally:
            for _ in modes:
                _pop_mode()

    with ThreadPoolExecutor(1) as thread:  # it has none of the caller's modes, autocast settings or saved tensor hooks
        return thread.submit(test).result()


def _spreads_nan(layer: Callable[..., Tensor], input_B: Tensor, *weights: Tensor) -> bool:
    input_B[1::2] = math.nan
    output_B = layer(input_B.requires_grad_(), *weights)
    (grad_B,) = torch.autograd.grad(output_B.square().sum(), input_B)  # the odd rows get NaN in this pass too
    return bool(output_B[::2].isnan().any() or grad_B[::2].isnan().any())


def _call_wider(func: Any, device: torch.device, dtype: torch.dtype, /, *args: Any, **kwargs: Any) -> Any:
    wide_args, wide_kwargs = map_batch(partial(_convert, _WIDER[dtype]), (args, kwargs))
    with torch.autocast(device.type, enabled=False):
        result = func(*wide_args, **wide_kwargs)
    if func.__name__ in _IN_PLACE:
        return args[0].copy_(result)
    return map_batch(partial(_convert, dtype), result)


def _convert(dtype: torch.dtype, value: Any) -> Any:
    return value.to(dtype) if isinstance(value, Tensor) and value.is_floating_point() else value
