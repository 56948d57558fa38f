"""Per-sample gradient rules, like the grad samplers of Opacus, but for torch functions instead of module classes.

A rule therefore covers every layer that calls its function: ``addmm`` is the ``Conv1D`` of transformers, and ``mul`` is
the weight of any hand-written RMSNorm. Each rule has the signature of its function.

Shape suffixes: B examples, T positions (such as tokens), O output features.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.modules.batchnorm import _BatchNorm

from ....errors import ConfigError
from .convolution import Convolution, kernel_gradient
from .factored import EmbeddingGradient, linear_gradient
from .model_state import has_statistics
from .per_sample_gradients import DenseGradient, PerSampleGradient

Splits = Mapping[int, tuple[int | None, int | None]]


@dataclass(frozen=True, slots=True)
class WeightRule:
    """The per-sample gradient of one weight of a function call.

    Attributes:
        weight: The weight, or None for an absent bias.
        compute: Takes the call's input, its output gradient and B, and returns the gradients.
        splits: For each weight dimension that tensor parallelism may shard, the dimensions of the input and of the
            output gradient that are then sharded too. None means replicated.
    """

    weight: Tensor | None
    compute: Callable[[Tensor, Tensor, int], PerSampleGradient]
    splits: Splits = field(default_factory=dict)
    needs_input: bool = True


@dataclass(frozen=True, slots=True)
class LayerCall:
    """A function call that has rules: its input, whose rows belong to the examples, and its weights."""

    input: Tensor
    rules: Sequence[WeightRule]


def match_rules(func: Any, args: Sequence[Any], kwargs: Mapping[str, Any], size: int) -> list[LayerCall]:
    """Return the ways to read a call on ``size`` examples as a layer. Either factor of a product may be the weight."""
    rule = _RULES.get(func)
    try:
        return rule(size, *args, **kwargs) if rule else []
    except TypeError:  # an argument that the rule does not know, such as ``out``
        return []


def _linear(_size: int, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> list[LayerCall]:
    if input.dim() < 2 or weight.dim() != 2 or not _is_vector(bias, len(weight)):
        return []
    rule = WeightRule(weight, lambda x, g, b: linear_gradient(_rows(x, b), _rows(g, b)), {0: (None, -1), 1: (-1, None)})
    return [LayerCall(input, [rule, _bias(bias)])]


def _addmm(_size: int, input: Tensor, mat1: Tensor, mat2: Tensor) -> list[LayerCall]:
    return [LayerCall(mat1, [_transposed(mat2), _bias(input)])] if _is_vector(input, mat2.shape[1]) else []


def _matmul(_size: int, input: Tensor, other: Tensor) -> list[LayerCall]:
    return [LayerCall(input, [_transposed(other)])] if input.dim() > 1 and other.dim() == 2 else []


def _transposed(weight: Tensor) -> WeightRule:
    """Return the rule for a linear weight that is stored as [inputs, outputs]."""
    return WeightRule(weight, lambda x, g, b: linear_gradient(_rows(g, b), _rows(x, b)), {0: (-1, None), 1: (None, -1)})


def _embedding(
    _size: int,
    input: Tensor,
    weight: Tensor,
    padding_idx: int | None = None,
    max_norm: float | None = None,
    scale_grad_by_freq: bool = False,
    **_options: Any,
) -> list[LayerCall]:
    num_rows = len(weight)

    def compute(ids: Tensor, grad: Tensor, size: int) -> PerSampleGradient:
        ids_BT = ids.reshape(size, -1).long()
        if padding_idx is not None:
            ids_BT = ids_BT.masked_fill(ids_BT == padding_idx % num_rows, -1)
        return EmbeddingGradient(ids_BT, _rows(grad, size), num_rows)

    if max_norm is not None or scale_grad_by_freq:
        return []
    return [LayerCall(input, [WeightRule(weight, compute, {0: (None, None), 1: (None, -1)})])]


def _convolution(
    size: int,
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> list[LayerCall]:
    if input.dim() != weight.dim() or len(input) != size:
        return []
    layer = Convolution.of(weight.shape, stride, padding, dilation, groups)
    kernel = WeightRule(weight, lambda x, g, _b: kernel_gradient(layer, x, g))
    return [LayerCall(input, [kernel, WeightRule(bias, _channel_sums, needs_input=False)])]


def _layer_norm(
    _size: int,
    input: Tensor,
    normalized_shape: Sequence[int],
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    eps: float | None = None,
    *,
    normalize: Callable[..., Tensor] = functional.layer_norm,
) -> list[LayerCall]:
    def sums(_input: Tensor, grad: Tensor, size: int) -> PerSampleGradient:
        return DenseGradient(grad.reshape(size, -1, *normalized_shape).sum(1))

    def scale(x: Tensor, grad: Tensor, size: int) -> PerSampleGradient:
        return sums(x, normalize(x, normalized_shape, eps=eps).mul_(grad), size)

    if input.dim() <= len(normalized_shape):
        return []
    return [LayerCall(input, [WeightRule(weight, scale), WeightRule(bias, sums, needs_input=False)])]


def _group_norm(
    _size: int, input: Tensor, num_groups: int, weight: Tensor | None, bias: Tensor | None, eps: float
) -> list[LayerCall]:
    return _channel_norm(input, weight, bias, lambda x: functional.group_norm(x, num_groups, eps=eps))


def _batch_norm(
    _size: int,
    input: Tensor,
    running_mean: Tensor,
    running_var: Tensor,
    weight: Tensor | None,
    bias: Tensor | None,
    training: bool,
    eps: float,
    **_options: Any,
) -> list[LayerCall]:
    def normalize(x: Tensor) -> Tensor:
        return functional.batch_norm(x, running_mean.to(x), running_var.to(x), eps=eps)

    return [] if training else _channel_norm(input, weight, bias, normalize)


def _channel_norm(
    input: Tensor, weight: Tensor | None, bias: Tensor | None, normalize: Callable[[Tensor], Tensor]
) -> list[LayerCall]:
    scale = WeightRule(weight, lambda x, g, b: _channel_sums(x, normalize(x).mul_(g), b))
    return [LayerCall(input, [scale, WeightRule(bias, _channel_sums, needs_input=False)])]


def _product(_size: int, input: Any, other: Any) -> list[LayerCall]:
    def rule(weight: Tensor) -> WeightRule:
        shape = weight.shape

        def compute(x: Tensor, grad: Tensor, size: int) -> PerSampleGradient:
            products = torch.unflatten(grad * x, 0, (size, -1))
            kept = [1] * (products.dim() - 1 - len(shape)) + list(shape)
            return DenseGradient(products.sum_to_size(size, *kept).reshape(size, *shape))

        return WeightRule(weight, compute)

    if not (isinstance(input, Tensor) and isinstance(other, Tensor)):
        return []
    return [
        LayerCall(x, [rule(weight)])
        for x, weight in ((input, other), (other, input))
        if weight.dim() < x.dim() or (weight.dim() == x.dim() and weight.shape[:1] == (1,))
    ]


def _bias(bias: Tensor | None) -> WeightRule:
    return WeightRule(bias, lambda _x, g, b: DenseGradient(_rows(g, b).sum(1)), {0: (None, -1)}, needs_input=False)


def _is_vector(bias: Tensor | None, length: int) -> bool:
    return bias is None or bias.shape == (length,)


def _channel_sums(_input: Tensor, grad: Tensor, size: int) -> PerSampleGradient:
    return DenseGradient(grad.reshape(size, len(grad) // size, grad.shape[1], -1).sum((1, 3)))


def _rows(values: Tensor, size: int) -> Tensor:
    """Reshape [B, ..., features] or [B · T, features] to [B, T, features]."""
    return values.reshape(size, values.shape[:-1].numel() // size, values.shape[-1])


_RULES: dict[Any, Callable[..., list[LayerCall]]] = {
    functional.linear: _linear,
    functional.embedding: _embedding,
    functional.layer_norm: _layer_norm,
    functional.rms_norm: partial(_layer_norm, normalize=functional.rms_norm),
    functional.group_norm: _group_norm,
    functional.batch_norm: _batch_norm,
    **dict.fromkeys([functional.conv1d, functional.conv2d, functional.conv3d], _convolution),
    **dict.fromkeys([torch.addmm, Tensor.addmm], _addmm),
    **dict.fromkeys([torch.matmul, Tensor.matmul, Tensor.__matmul__], _matmul),
    **dict.fromkeys([torch.mul, Tensor.mul, Tensor.__mul__, Tensor.__rmul__], _product),
}


def validate_norm_layers(model: nn.Module) -> None:
    """Raise ConfigError if a normalisation layer mixes examples or updates running statistics."""
    for path, module in model.named_modules():
        if has_statistics(module) and not module.training:
            continue
        if isinstance(module, _BatchNorm):
            raise ConfigError(
                f"layer {path!r} is {type(module).__name__}, which mixes examples and so breaks DP-SGD: use GroupNorm"
            )
        if getattr(module, "track_running_stats", False):
            raise ConfigError(
                f"layer {path!r} tracks statistics that DP-SGD does not protect: set track_running_stats=False"
            )
