"""The rules that run an operator of one example on all slots of a pass. Any other runs once per slot.

No rule lets an operator reduce over the slots or index them by an example's values. The suffix B marks a tensor with
one row per slot. An operand that a rule leaves as a ``View`` must be the same for all examples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..gradients.convolution import ConvGradient, Convolution
from ..gradients.factored import EmbeddingGradient
from ..gradients.per_sample_gradients import multiply_batched
from ..gradients.products import multiply_rows
from ..tracing.nodes import Node, View, map_views

_aten: Any = torch.ops.aten
_NONE, _MEAN = 0, 1  # reductions of a loss


@dataclass(frozen=True, slots=True)
class Rows:
    """An operand with a new first dimension for the slots. With ``is_joined``, that is merged with the next one."""

    view: View
    is_joined: bool = False


class Call(NamedTuple):
    """An operator with its arguments by name, its results, and which of those are used."""

    func: Any
    name: str
    args: dict[str, Any]
    results: Sequence[View | None]
    is_needed: Sequence[bool]
    size: int
    is_batched: Callable[[View], bool]

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the first result, for one example."""
        return tuple((self.results[0] or self.args["self"]).shape)

    def repeat(self, args: dict[str, Any]) -> Step:
        """Return a call of the same operator."""
        return Step(self.func, (), self.args | args)


class Step(NamedTuple):
    """A call for all slots. Each result may have any shape that holds the slots' values in order."""

    func: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any] = {}  # noqa: RUF012


Rule = Callable[[Call], Step | None]
RULES: dict[str, Rule] = {}


def map_node(node: Node, size: int, is_batched: Callable[[View], bool], needed: Collection[int]) -> Step | None:
    """Return the step for a node, or None if no rule covers it."""
    if not hasattr(node.func, "_schema"):  # see ``call_on_rows``
        return Step(node.func, (map_views(_join, node.args[0]), *node.args[1:]))
    name, results = node.name, node.results or (None,)
    if node.writes and not name.endswith("_"):  # it has an ``out`` argument
        return None
    rule = RULES.get(name) or RULES.get(name.removesuffix("_"))
    if rule is None and name and (torch.Tag.pointwise in node.func.tags):
        rule = _map_pointwise
    is_needed = [view is not None and view.buffer in needed for view in results]
    return rule and rule(Call(node.func, name, node.name_arguments(), results, is_needed, size, is_batched))


def _register(names: str) -> Callable[[Rule], Rule]:
    def register(rule: Rule) -> Rule:
        RULES.update(dict.fromkeys(names.split(), rule))
        return rule

    return register


def _join(view: View) -> Rows:
    return Rows(view, is_joined=True)


def _broadcast(call: Call, shape: Sequence[int], value: Any) -> Any:
    """Return operands in one shape. A shared scalar stays one, since it has no say in the result's dtype."""

    def expand(view: View) -> View | Rows:
        if not view.shape and not call.is_batched(view):
            return view
        return Rows(view if 0 in view.shape and 0 not in shape else view.expand(shape))

    return map_views(expand, value)


def _write_back(function: Callable[..., Tensor], target_B: Tensor, *args: Any) -> None:
    target_B.copy_(function(target_B, *args).reshape(target_B.shape))


def _update(call: Call, function: Callable[..., Tensor], first: Rows, *args: Any) -> Step:
    """Return the step for an operator that may work in place on its first operand."""
    return Step(partial(_write_back, function) if call.name.endswith("_") else function, (first, *args))


# Elementwise operators.


# Those that PyTorch tags as pointwise have this rule too.
ELEMENTWISE = """
    copy zero floor_divide masked_fill _prelu_kernel _prelu_kernel_backward log_sigmoid_forward log_sigmoid_backward
    celu elu elu_backward gelu gelu_backward hardsigmoid hardsigmoid_backward hardswish hardswish_backward hardtanh
    hardtanh_backward leaky_relu leaky_relu_backward mish mish_backward silu silu_backward softplus softplus_backward
    threshold threshold_backward native_dropout_backward rsub complex __and__ __or__ __xor__ __lshift__ __rshift__
""".split()  # noqa: SIM905


@_register(" ".join(ELEMENTWISE))
def _map_pointwise(call: Call) -> Step | None:
    if "masked_fill" in call.name and isinstance(call.args["value"], View):  # it would read the value
        operands = (Rows(call.args[key].expand(call.shape)) for key in ("self", "mask", "value"))
        return _update(call, lambda x, mask, value: torch.where(mask, value.to(x.dtype), x), *operands)
    return call.repeat(_broadcast(call, call.shape, call.args))


@_register("fill")
def _map_fill(call: Call) -> Step | None:
    target, value = _broadcast(call, call.shape, tuple(call.args.values()))
    return Step(call.func, (target, value)) if not isinstance(value, Rows) else _update(call, _take_last, target, value)


def _take_last(_target_B: Tensor, values_B: Tensor) -> Tensor:
    return values_B.clone()


@_register("clone _to_copy")
def _map_copy(call: Call) -> Step | None:
    (result,) = call.results
    assert result is not None  # noqa: S101  (both operators return a new tensor)
    return Step(_copy, (Rows(call.args["self"]), (result.count_spanned(), *result.stride), result.dtype))


def _copy(values_B: Tensor, stride: Sequence[int], dtype: torch.dtype) -> Tensor:
    return values_B.new_empty_strided(values_B.shape, stride, dtype=dtype).copy_(values_B)


# Operators along dimensions.


@_register("tril triu constant_pad_nd")
def _map_trailing(call: Call) -> Step | None:
    return call.repeat({"self": Rows(call.args["self"])})


@_register("repeat")
def _map_repeat(call: Call) -> Step | None:
    view, repeats = call.args.values()
    return Step(call.func, (Rows(view.expand((1,) * (len(repeats) - len(view.shape)) + view.shape)), (1, *repeats)))


@_register(
    """cat stack cumsum cumprod cummax cummin logcumsumexp _softmax _log_softmax _safe_softmax _softmax_backward_data
    _log_softmax_backward_data sort topk flip roll gather scatter scatter_add scatter_reduce glu glu_backward
    slice_backward select_backward unfold_backward slice_scatter select_scatter"""
)
def _map_dimensions(call: Call) -> Step | None:
    args = dict(call.args)
    if call.name == "cat":  # it ignores an empty vector, whatever the other shapes
        args["tensors"] = tuple(view for view in args["tensors"] if 0 not in view.shape) or args["tensors"]
    if args.get("dims") == ():
        return None
    for key in {"dim", "dims"} & args.keys():
        args[key] = tuple(map(_shift, args[key])) if type(args[key]) is tuple else _shift(args[key])
    if "input_sizes" in args:
        args["input_sizes"] = (call.size, *args["input_sizes"])
    if call.name in ("stack", "select_backward", "select_scatter"):
        return call.repeat(map_views(Rows, args))
    return call.repeat(map_views(lambda view: Rows(view if view.shape else view.unsqueeze(0)), args))


def _shift(dim: int) -> int:
    return dim + (dim >= 0)


_WHOLE = {"max": "amax", "min": "amin", "median": "median", "nanmedian": "nanmedian"}


@_register(
    """sum nansum mean prod amax amin max min argmax argmin any all var std var_mean std_mean logsumexp norm median
    nanmedian linalg_vector_norm count_nonzero"""
)
def _map_reduction(call: Call) -> Step | None:
    args, view = dict(call.args), call.args["self"]
    if "other" in args:
        return _map_pointwise(call)
    dims = args.get("dim")
    if view.shape and dims is not None and dims != ():
        shifted = tuple(map(_shift, dims)) if type(dims) is tuple else _shift(dims)
        return call.repeat({"self": Rows(view), "dim": shifted})
    func = call.func if "dim" in args else getattr(torch, _WHOLE.get(call.name, call.name))
    is_list = "dim" in args and any(one.name == "dim" and "List" in str(one.type) for one in func._schema.arguments)
    options = {key: value for key, value in args.items() if key != "self" and ("dim" in args or value is not None)}
    return Step(partial(_reduce_all, func), (Rows(view),), options | {"dim": (1,) if is_list else 1})


def _reduce_all(func: Any, values_B: Tensor, **options: Any) -> Any:
    return func(values_B.reshape(len(values_B), values_B.shape[1:].numel()), **options)


# Indexing. The recorder has restricted the indices to their range.


@_register("embedding")
def _map_embedding(call: Call) -> Step | None:
    table, indices = call.args["weight"], call.args["indices"]
    if call.is_batched(table):
        return Step(_index, (Rows(table), (Rows(indices),), 0))
    return call.repeat({"indices": Rows(indices)})


@_register("embedding_dense_backward")
def _map_embedding_backward(call: Call) -> Step | None:
    grad, indices, num_rows, padding, scales = call.args.values()
    if scales:
        return None
    return Step(lambda *args: read_embedding(*args).materialise(), (Rows(grad), Rows(indices), num_rows, padding))


def read_embedding(grad_B: Tensor, indices_B: Tensor, num_rows: int, padding: int) -> EmbeddingGradient:
    """Return the gradients of an embedding, given the arguments of its backward operator."""
    ids_BT = indices_B.reshape(len(indices_B), -1).long()
    grad_BTO = grad_B.reshape(*ids_BT.shape, grad_B.shape[-1]).to(torch.promote_types(grad_B.dtype, torch.float32))
    return EmbeddingGradient(ids_BT.masked_fill(ids_BT == padding, -1) if padding >= 0 else ids_BT, grad_BTO, num_rows)


@_register("index index_put _index_put_impl")
def _map_index(call: Call) -> Step | None:
    view, indices = call.args["self"], call.args["indices"]
    dims = [dim for dim, index in enumerate(indices) if index is not None]
    if any(indices[dim].dtype in (torch.bool, torch.uint8) for dim in dims):  # a constant mask
        return None
    others = [dim for dim in range(len(view.shape)) if dim not in dims]
    shape = tuple(torch.broadcast_shapes(*(indices[dim].shape for dim in dims)))  # type: ignore[no-untyped-call]
    # Adjacent indices keep their place among the other dimensions. Otherwise they come first.
    place = dims[0] if dims[-1] - dims[0] == len(dims) - 1 else 0
    operands = Rows(view.permute(dims + others)), tuple(Rows(indices[dim].expand(shape)) for dim in dims)
    if call.name == "index":
        return Step(_index, (*operands, place))
    rest = [view.shape[dim] for dim in others]
    values = call.args["values"]
    while len(values.shape) > len(rest) + len(shape):
        values = values._replace(shape=values.shape[1:], stride=values.stride[1:])
    values = values.expand((*rest[:place], *shape, *rest[place:]))
    order = [*range(place, place + len(shape)), *range(place), *range(place + len(shape), len(values.shape))]
    restored = None if call.name.endswith("_") else [0, *(1 + (dims + others).index(d) for d in range(len(view.shape)))]
    return Step(_put, (*operands, Rows(values.permute(order)), call.args["accumulate"], restored))


def _add_slots(indices_B: Sequence[Tensor]) -> tuple[Tensor, ...]:
    first_B = indices_B[0]
    return torch.arange(len(first_B), device=first_B.device).view(-1, *[1] * (first_B.dim() - 1)), *indices_B


def _index(values_B: Tensor, indices_B: Sequence[Tensor], place: int) -> Tensor:
    dims = range(1, indices_B[0].dim())
    return values_B[_add_slots(indices_B)].movedim(tuple(dims), tuple(dim + place for dim in dims))


def _put(target_B: Tensor, indices_B: Sequence[Tensor], values_B: Tensor, adds: bool, order: list[int] | None) -> Any:
    target_B = target_B if order is None else target_B.clone()
    _aten._index_put_impl_(target_B, _add_slots(indices_B), values_B, adds, True)  # the check would wait for a GPU
    return None if order is None else target_B.permute(order)


@_register("index_select index_add index_copy")
def _map_index_along(call: Call) -> Step | None:
    view, dim, index, *others = call.args.values()
    if not view.shape or others[1:] not in ([], [1]):
        return None
    dim, shape = dim % len(view.shape), others[0].shape if others else call.shape
    stride = tuple(sum(index.stride) * (place == dim) for place in range(len(shape)))
    index_B = Rows(index._replace(shape=shape, stride=stride))
    if not others:
        return Step(lambda values_B, at_B: values_B.gather(dim + 1, at_B.long()), (Rows(view), index_B))
    scatter = torch.scatter_add if "add" in call.name else torch.scatter
    return _update(call, lambda x, at, y: scatter(x, dim + 1, at.long(), y), Rows(view), index_B, Rows(others[0]))


# Matrix products.


@_register("mm mv dot vdot addmm addmv")
def _map_product(call: Call) -> Step | None:
    values = list(call.args.values())
    added, (left, right), factors = (values[0], values[1:3], values[3:]) if values[2:] else (None, values, [])
    if call.name == "vdot" and left.dtype.is_complex:
        return None
    left = left if left.shape[1:] else left.unsqueeze(0)
    right = right if right.shape[1:] else right.unsqueeze(1)
    is_layer = call.name == "addmm" and added is not None and len(added.shape) == 1 and not call.is_batched(added)
    if is_layer and factors == [1, 1] and not call.is_batched(right):
        return Step(multiply_rows, (_join(left), right, added))
    if not call.is_batched(right):
        step = Step(multiply_rows, (_join(left), right))
    elif not call.is_batched(left):
        step = Step(lambda left, right_B: (right_B.mT @ left.mT).mT, (left, Rows(right)))
    else:
        step = Step(multiply_batched, (Rows(left), Rows(right)))
    if added is None:
        return step

    def add(added_B: Tensor, beta: float, alpha: float, *operands: Tensor) -> Tensor:
        product_B: Tensor = alpha * step.func(*operands).reshape(added_B.shape)
        return product_B.add_(added_B, alpha=beta) if beta else product_B

    return _update(call, add, Rows(added.expand(call.shape)), *factors, *step.args)


@_register("bmm baddbmm")
def _map_batched_product(call: Call) -> Step | None:
    if call.name == "bmm":
        return Step(multiply_batched, map_views(_join, tuple(call.args.values())))
    args = call.args | {"self": call.args["self"].expand(call.shape)}
    return None if call.name.endswith("_") else call.repeat(map_views(_join, args))


# Layers whose first dimension is a batch.

_LAYERS = """
    avg_pool2d avg_pool3d _adaptive_avg_pool2d _adaptive_avg_pool3d adaptive_max_pool2d adaptive_max_pool3d
    max_pool2d_with_indices max_pool3d_with_indices reflection_pad1d reflection_pad2d reflection_pad3d replication_pad1d
    replication_pad2d replication_pad3d upsample_nearest1d upsample_nearest2d upsample_nearest3d upsample_linear1d
    upsample_bilinear2d upsample_bicubic2d upsample_trilinear3d _upsample_nearest_exact1d _upsample_nearest_exact2d
    _upsample_nearest_exact3d _upsample_bilinear2d_aa _upsample_bicubic2d_aa grid_sampler_2d grid_sampler_3d
"""


@_register(" ".join(f"{name} {name}_backward" for name in _LAYERS.split()) + " im2col col2im pixel_shuffle")
def _map_layer(call: Call) -> Step | None:
    if call.name in ("im2col", "col2im") and len(call.args["self"].shape) + len(call.shape) < 7:  # it has no batch
        return None
    args = map_views(_join, call.args)
    if "input_size" in args:
        args["input_size"] = (call.size * args["input_size"][0], *args["input_size"][1:])
    return call.repeat(args)


_ATTENTION = ("flash_attention_for_cpu", "flash_attention", "efficient_attention")


@_register(" ".join(f"_scaled_dot_product_{name} _scaled_dot_product_{name}_backward" for name in _ATTENTION))
def _map_attention(call: Call) -> Step | None:
    rows = call.args["query"].shape[0]

    def join(view: View) -> Any:
        if len(view.shape) < 2:  # the state of a generator, which is not used without dropout
            return torch.zeros(view.shape, dtype=view.dtype)
        return _join(view.expand((rows, *(1, 1, *view.shape)[-3:])) if len(view.shape) != 3 else view)

    count = 4 if "backward" in call.name else 2
    return Step(lambda **args: call.func(**args)[:count], (), map_views(join, call.args))


@_register("convolution")
def _map_convolution(call: Call) -> Step | None:
    return call.repeat({"input": _join(call.args["input"])})


@_register("convolution_backward")
def _map_convolution_backward(call: Call) -> Step | None:
    grad, values, weight, _, *options, _ = call.args.values()
    return Step(_differentiate_convolution, (Rows(grad), Rows(values), weight, tuple(options), call.is_needed))


def _differentiate_convolution(
    grad_B: Tensor, input_B: Tensor, weight: Tensor, options: Sequence[Any], is_needed: Sequence[bool]
) -> list[Tensor | None]:
    results: list[Tensor | None] = [None] * 3
    size, (stride, padding, dilation, is_transposed, _, groups) = len(grad_B), options
    if is_needed[0]:
        joined = grad_B.flatten(0, 1), input_B.flatten(0, 1), weight
        results[0] = _aten.convolution_backward(*joined, None, *options, (True, False, False))[0]
    if is_needed[1] and grad_B.is_cpu and grad_B.shape[1] == 1 and not is_transposed:
        layer = Convolution.of(weight.shape, stride, padding, dilation, groups)
        results[1] = ConvGradient(layer, input_B[:, 0], grad_B[:, 0]).materialise()
    elif is_needed[1]:  # each slot is a group of channels
        shaped = weight.new_empty(size * len(weight), *weight.shape[1:])
        joined = _to_channels(grad_B), _to_channels(input_B), shaped
        results[1] = _aten.convolution_backward(*joined, None, *options[:-1], size * groups, (False, True, False))[1]
    if is_needed[2]:
        results[2] = grad_B.sum((1, *range(3, grad_B.dim())))
    return results


def _to_channels(values_B: Tensor) -> Tensor:
    """Reshape [B, N, C, ...] to [N, B · C, ...]."""
    return values_B.transpose(0, 1).flatten(1, 2).contiguous()


@_register("native_batch_norm native_batch_norm_backward native_group_norm native_group_norm_backward")
def _map_channel_norm(call: Call) -> Step | None:
    """Each slot has its own channels, and so its own statistics and its own gradients of the weights."""
    args = map_views(Rows, call.args)
    args |= {key: call.size * args[key] for key in ("C", "group") if key in args}

    def normalize(**named: Any) -> list[Tensor | None]:
        for key, value in named.items():
            if isinstance(value, Tensor):
                named[key] = _to_channels(value) if value.dim() > 2 else value.flatten().contiguous()
        return [_from_channels(result, call.size) for result in call.func(**named)]

    return Step(normalize, (), args)


def _from_channels(values: Tensor | None, size: int) -> Tensor | None:
    return values if values is None or values.dim() < 2 else torch.unflatten(values, 1, (size, -1)).transpose(0, 1)


@_register("native_layer_norm _fused_rms_norm")
def _map_layer_norm(call: Call) -> Step | None:
    return call.repeat({"input": Rows(call.args["input"])})


@_register("native_layer_norm_backward _fused_rms_norm_backward")
def _map_layer_norm_backward(call: Call) -> Step | None:
    width, is_needed = math.prod(call.args["normalized_shape"]), [*call.is_needed, False]

    def differentiate(**named: Any) -> list[Tensor | None]:
        results: list[Tensor | None] = [None] * len(call.results)
        if is_needed[0]:
            results[0] = call.func(**named | {"output_mask": (True, False, False)[: len(results)]})[0]
        grad_BTW = named["grad_out"].reshape(call.size, -1, width)
        if is_needed[1]:
            input_BTW, scale_BT1 = named["input"].reshape(grad_BTW.shape), named["rstd"].view(call.size, -1, 1)
            if "mean" in named:
                products_BTW = (input_BTW - named["mean"].view(scale_BT1.shape)).mul_(grad_BTW)
            else:
                products_BTW = input_BTW * grad_BTW
            results[1] = multiply_batched(scale_BT1.mT.to(products_BTW.dtype), products_BTW)
        if is_needed[2]:
            results[2] = grad_BTW.sum(1)
        return results

    own = {key: Rows(call.args[key]) for key in ("grad_out", "input", "mean", "rstd") if key in call.args}
    return Step(differentiate, (), call.args | own)


# Losses.

_LOSSES = "mse_loss smooth_l1_loss huber_loss soft_margin_loss binary_cross_entropy"


@_register(f"{_LOSSES} binary_cross_entropy_with_logits " + " ".join(f"{name}_backward" for name in _LOSSES.split()))
def _map_loss(call: Call) -> Step | None:
    shape = torch.broadcast_shapes(call.args["self"].shape, call.args["target"].shape)  # type: ignore[no-untyped-call]
    reduction, count = call.args["reduction"], math.prod(shape)

    def compute(**named: Any) -> Tensor:
        values_B: Tensor = call.func(**named)
        if reduction != _NONE and "backward" not in call.name:
            values_B = values_B.reshape(call.size, count).sum(1)
        return values_B / count if reduction == _MEAN else values_B

    return Step(compute, (), map_views(lambda view: Rows(view.expand(shape)), call.args) | {"reduction": _NONE})


@_register(
    "multi_margin_loss multi_margin_loss_backward multilabel_margin_loss_forward multilabel_margin_loss_backward"
)
def _map_margin_loss(call: Call) -> Step | None:
    if len(call.args["self"].shape) != 2 or not call.args["target"].shape:
        return None
    reduction, rows = call.args["reduction"], call.args["self"].shape[0]

    def compute(**named: Any) -> Any:
        if "backward" in call.name:
            return call.func(**named | {"grad_output": named["grad_output"] / (rows if reduction == _MEAN else 1)})
        found = call.func(**named)
        losses, *others = found if isinstance(found, tuple) else (found,)
        reduce = torch.mean if reduction == _MEAN else torch.sum
        return losses if reduction == _NONE else reduce(losses.view(call.size, rows), 1), *others

    own: dict[str, Any] = {key: _join(call.args[key]) for key in ("self", "target", "is_target") if key in call.args}
    own |= {key: _join(call.args[key].expand((rows,))) for key in {"grad_output"} & call.args.keys()}
    return Step(compute, (), call.args | own | {"reduction": _NONE})


@_register("nll_loss_forward nll_loss2d_forward nll_loss_backward nll_loss2d_backward")
def _map_class_loss(call: Call) -> Step | None:
    args = dict(call.args)
    if len(args["self"].shape) == 1:
        args["self"], args["target"] = args["self"].unsqueeze(0), args["target"].expand((1,))
    operands = _join(args["self"]), Rows(args["target"]), args["weight"], args["reduction"], args["ignore_index"]
    if "forward" in call.name:
        return Step(partial(_compute_class_loss, call.func), operands)
    shape = args["target"].shape
    own = Rows(args["grad_output"].expand(shape)), Rows(args["total_weight"].expand(shape))
    return Step(partial(_differentiate_class_loss, call.func), (*own, *operands))


def _compute_class_loss(
    func: Any, scores: Tensor, target_B: Tensor, weight: Tensor | None, reduction: int, ignored: int
) -> tuple[Tensor, Tensor | None]:
    losses = func(scores, target_B.flatten(0, 1), weight, _NONE, ignored)[0]
    if reduction == _NONE:
        return losses, None
    target_BT = target_B.flatten(1)
    weights_BT = target_BT != ignored
    if weight is not None:
        weights_BT = weight[target_BT.long() * weights_BT] * weights_BT
    sums_B, total_B = losses.view(target_BT.shape).sum(1), weights_BT.sum(1, dtype=losses.dtype)
    return sums_B / total_B if reduction == _MEAN else sums_B, total_B


def _differentiate_class_loss(
    func: Any, grad_B: Tensor, total_B: Tensor, scores: Tensor, target_B: Tensor, *options: Any
) -> Tensor:
    weight, reduction, ignored = options
    grad = (grad_B / total_B if reduction == _MEAN else grad_B.contiguous()).flatten(0, 1)
    result: Tensor = func(grad, scores, target_B.flatten(0, 1), weight, _NONE, ignored, grad.new_empty(()))
    return result
