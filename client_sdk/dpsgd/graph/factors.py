"""Find the gradients that are cheaper to keep as factors, such as a linear layer's activations and backprops.

The nodes that would multiply those factors are then not needed. Any other gradient is computed for each slot.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..gradients.convolution import Convolution, factor_kernel
from ..gradients.factored import factor_linear, sum_gradients
from ..gradients.per_sample_gradients import DenseGradient, PerSampleGradient, upcast_half
from ..tracing.nodes import Node, View
from .slot_rules import read_embedding


class Term(NamedTuple):
    """One use of a weight. ``build`` takes the values of ``views`` for all slots."""

    build: Callable[..., PerSampleGradient]
    views: Sequence[View]


class FactorSearch:
    """Follows gradients back through casts and sums, to the nodes that have computed them."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._nodes = nodes
        self._creators = {view.buffer: at for at, node in enumerate(nodes) for view in node.results or () if view}
        self._last_writes = {buffer: at for at, node in enumerate(nodes) for buffer in node.writes}

    def list_terms(self, gradient: View) -> list[Term]:
        """Return the terms whose sum is a gradient."""
        return self._find_factors(gradient) or [Term(_keep_dense, [gradient])]

    def _find_factors(self, view: View) -> list[Term] | None:
        at = self._creators.get(view.buffer)
        if at is None or view.buffer in self._last_writes or len(view.shape) < 2:
            return None
        node = self._nodes[at]
        if any(self._last_writes.get(operand.buffer, 0) > at for operand in node.list_operands()):
            return None
        (result,) = (one for one in node.results or () if one and one.buffer == view.buffer)
        if node.name == "embedding_dense_backward":
            return _factor_embedding(view, result, *node.args)
        is_transposed = not _is_same(view, result)
        if is_transposed and (len(view.shape) > 2 or not _is_same(view.permute((1, 0)), result)):
            return None
        if node.name in ("add", "_to_copy", "clone") and not {"alpha"} & node.kwargs.keys():
            if not all(isinstance(one, View) and one.shape == result.shape for one in node.args):
                return None
            found = [self._find_factors(one.permute((1, 0)) if is_transposed else one) for one in node.args]
            return [term for terms in found for term in terms or ()] if all(found) else None
        if node.name == "mm":
            return _factor_product(*node.args, is_transposed=is_transposed)
        if is_transposed:
            return None
        is_kernel = node.name == "convolution_backward" and node.results and node.results[1] == result
        return _factor_convolution(*node.args) if is_kernel else None


def assemble(terms: Sequence[Term], values_B: Iterator[Tensor]) -> PerSampleGradient:
    """Return the gradients of a weight, given the values of its terms' views."""
    return sum_gradients([term.build(*(next(values_B) for _ in term.views)) for term in terms])


def _is_same(one: View, other: View) -> bool:
    strides = zip(one.shape, one.stride, other.stride, strict=False)
    return (one.shape, *one[3:]) == (other.shape, *other[3:]) and all(n == 1 or s == t for n, s, t in strides)


def _keep_dense(grad_BP: Tensor) -> PerSampleGradient:
    return DenseGradient(upcast_half(grad_BP))


def _factor_product(grad_OT: View, input_TI: View, *, is_transposed: bool) -> list[Term] | None:
    (outputs, positions), inputs = grad_OT.shape, input_TI.shape[1]
    if not 0 < positions * (inputs + outputs) < inputs * outputs or grad_OT.dtype.is_complex:
        return None
    factors = [input_TI, grad_OT.permute((1, 0))]
    return [Term(factor_linear, factors[::-1] if is_transposed else factors)]


def _factor_embedding(view: View, table: View, grad: View, ids: View, *options: Any) -> list[Term] | None:
    """The view may be a range of the table's rows, as under tensor parallelism."""
    (num_rows, padding, scales), first = options, view.offset // max(1, table.shape[1])
    part = table._replace(shape=(view.shape[0], table.shape[1]), offset=first * table.shape[1])
    if scales or not view.shape[0] or not _is_same(view, part):
        return None

    def build(grad_B: Tensor, ids_B: Tensor) -> PerSampleGradient:
        whole = read_embedding(grad_B, ids_B, num_rows, padding)
        return whole if view.shape[0] == num_rows else whole.slice_rows(range(first, first + view.shape[0]))

    return [Term(build, [grad, ids])]


def _factor_convolution(grad: View, values: View, weight: View, _bias: Any, *options: Any) -> list[Term] | None:
    stride, padding, dilation, is_transposed, _, groups, _ = options
    if is_transposed or values.shape[0] != 1:
        return None
    if math.prod(weight.shape) <= math.prod(values.shape) + math.prod(grad.shape):
        return None
    layer = Convolution.of(torch.Size(weight.shape), stride, padding, dilation, groups)
    return [Term(lambda input_B, grad_B: factor_kernel(layer, input_B[:, 0], grad_B[:, 0]), [values, grad])]
