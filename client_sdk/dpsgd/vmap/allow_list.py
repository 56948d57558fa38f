"""The functions that may run on a whole group. Any other function runs once for each example.

PyTorch's batching rules are not written to keep rows apart under invalid input: that of ``index_fill`` lets the index
-1 write to the previous example. ``tests/client_sdk/dpsgd/test_operator_sweep.py`` tests every function named here, and
each of its calls must also pass ``signature_check``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import BuiltinFunctionType, FunctionType, MethodDescriptorType, WrapperDescriptorType
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

# Functions of torch and methods of Tensor.
ELEMENTWISE = """
    abs add addcmul asinh clamp clamp_max clamp_min clip cos div erf erfinv exp expm1 floor floor_divide lerp lgamma log
    log1p log2 logaddexp maximum minimum mul nan_to_num neg pow reciprocal relu remainder round rsqrt sigmoid sign sin
    sqrt square sub tanh true_divide where xlogy masked_fill eq ge gt le lt ne isfinite isinf isnan logical_and
    logical_not logical_or bitwise_and bitwise_not bitwise_or __and__ __eq__ __floordiv__ __iand__ __invert__ __ior__
    __ipow__ __or__ __pow__ __rdiv__ __rpow__ __rsub__
"""
_REDUCTIONS = """
    all amax amin any argmax argmin argsort cumprod cumsum log_softmax logcumsumexp logsumexp max mean min norm prod
    softmax _safe_softmax sort std sum topk var
"""
_PRODUCTS = "addmm baddbmm bmm dot einsum matmul mm mv vdot"
_SHAPES = """
    broadcast_tensors broadcast_to cat chunk concat diagonal expand expand_as flatten flip movedim narrow permute repeat
    repeat_interleave reshape reshape_as roll select split squeeze stack t tile transpose tril triu unbind unflatten
    unfold unsqueeze view view_as
"""
_INDEXING = "__getitem__ __setitem__ gather index_select scatter scatter_add"
_COPIES = """
    as_tensor bfloat16 bool clone contiguous copy_ cpu cuda detach double float half int long to type type_as empty_like
    fill_ full_like new_empty new_full new_ones new_zeros ones_like zero_ zeros_like
"""
# Functions of torch.nn.functional.
ACTIVATIONS = """
    celu elu gelu glu hardsigmoid hardswish hardtanh leaky_relu log_softmax logsigmoid mish prelu relu relu6 selu silu
    softmax softplus
"""
_LAYERS = """
    adaptive_avg_pool1d adaptive_avg_pool2d adaptive_avg_pool3d adaptive_max_pool1d adaptive_max_pool2d avg_pool1d
    avg_pool2d avg_pool3d batch_norm conv1d conv2d conv3d conv_transpose1d conv_transpose2d conv_transpose3d
    cosine_similarity dropout dropout1d dropout2d dropout3d embedding group_norm instance_norm interpolate layer_norm
    linear max_pool1d max_pool2d max_pool3d multi_head_attention_forward normalize one_hot pad pairwise_distance
    rms_norm scaled_dot_product_attention unfold
"""
LOSSES = """
    binary_cross_entropy binary_cross_entropy_with_logits cross_entropy huber_loss kl_div l1_loss mse_loss nll_loss
    smooth_l1_loss triplet_margin_loss
"""
_ASSIGNMENTS = frozenset({"__setitem__", "__iand__", "__ior__", "__ipow__"})
_FUNCTIONS = (BuiltinFunctionType, FunctionType, MethodDescriptorType, WrapperDescriptorType)


def _find(owners: Sequence[Any], *texts: str) -> dict[Any, str]:
    """Return the named functions and their in-place forms, each with its name in the text."""
    names = " ".join(texts).split()
    found = ((getattr(owner, form, None), name) for name in names for form in (name, f"{name}_") for owner in owners)
    return {function: name for function, name in found if isinstance(function, _FUNCTIONS)}


LISTED = _find([torch, Tensor], ELEMENTWISE, _REDUCTIONS, _PRODUCTS, _SHAPES, _INDEXING, _COPIES)
LISTED |= _find([functional], ACTIVATIONS, _LAYERS, LOSSES)
del LISTED[torch.detach_], LISTED[Tensor.detach_]  # they fail under vmap
# For NaN, the vectorised loop of their CPU kernels disagrees with the loop for the last values of a tensor.
NAN_BY_POSITION = _find([functional], "celu elu hardswish hardtanh relu6 selu")


def is_listed(func: Any, kwargs: Mapping[str, Any], tensors: Sequence[Tensor]) -> bool:
    """Return whether a call may run on the whole group. ``tensors`` are those among its arguments."""
    if func not in LISTED:
        return False
    if kwargs.get("out") is not None:
        return False
    return all(map(_has_stock_kernels, tensors))


def writes_in_place(name: str, kwargs: Mapping[str, Any]) -> bool:
    """Return whether a listed function writes to its first argument."""
    if name.startswith("__"):
        return name in _ASSIGNMENTS
    return name.endswith("_") or bool(kwargs.get("inplace"))


def _has_stock_kernels(tensor: Tensor) -> bool:
    """Return False for a subclass that would run code of its own on the group. ``DTensor`` only divides the work."""
    kind: Any = type(tensor)
    if kind is Tensor or kind is nn.Parameter or kind.__module__.startswith("torch.distributed."):
        return True
    is_passive = kind.__torch_function__ is nn.Parameter.__torch_function__
    return is_passive and kind.__torch_dispatch__ is Tensor.__torch_dispatch__
