"""Weights that combine the mean losses of micro-batches into the mean loss of the whole batch.

A loss that averages over tokens must be weighted by each micro-batch's tokens, not by its examples. The divisor is read
from the loss's autograd graph, so it also covers a loss that the model computes itself, shifted labels, any
``ignore_index`` and class weights. Gradients are normalised after the last micro-batch, when the total is known.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

_MEAN = 1  # at::Reduction::Mean
# Autograd nodes, named without their "Backward0" suffix.
_LINEAR = {"Add", "Sub", "Rsub", "Neg", "ToCopy", "Clone", "Alias", "View", "Squeeze", "Unsqueeze"}
_DTENSOR_CONVERSIONS = {"_ToTorchTensor", "_FromTorchTensor", "Redistribute"}
_CROSS_ENTROPIES = {"NllLoss", "NllLoss2D"}
_ELEMENT_LOSSES = {"MseLoss", "HuberLoss", "SmoothL1Loss", "BinaryCrossEntropy", "BinaryCrossEntropyWithLogits"}
_SUMS = {"Sum", "LinalgVectorNorm", "Dot"}


class BatchMean:
    """Accumulator for the mean loss of one batch that is processed in micro-batches.

    Call ``backward`` on the result of ``weigh`` for each micro-batch, and then ``finish``.

    Args:
        sum_over_replicas: Sums a tensor in place over the data-parallel replicas. The first ``weigh`` calls it once.
    """

    def __init__(self, device: torch.device, sum_over_replicas: Callable[[Tensor], object] | None = None) -> None:
        self._sum_over_replicas = sum_over_replicas
        self._items_per_example: Tensor | None = None
        self._totals = torch.zeros(2, dtype=torch.float64, device=device)  # weighted losses, weights

    def weigh(self, loss: Tensor, size: int, fraction: float) -> Tensor:
        """Return the weighted scalar ``loss`` of ``size`` examples, which are ``fraction`` of the batch."""
        count = _to_float64(count_loss_items(loss, size), self._totals.device)
        if self._items_per_example is None:
            # Any common unit is exact. This one keeps the weights' sum near 1, so that float16 gradients stay in range.
            first = torch.stack([count, torch.full_like(count, size)])
            if self._sum_over_replicas is not None:
                self._sum_over_replicas(first)
            self._items_per_example = torch.where(first[0] > 0, first[0] / first[1], 1.0)
        weight = count / (self._items_per_example * size) * fraction
        weighted = torch.where(weight != 0, loss.reshape(()) * weight, 0.0)  # the mean of no items is NaN
        self._totals += torch.stack([weighted.detach(), weight])
        return weighted

    def finish(self, gradients: Sequence[Tensor], sum_over_ranks: Callable[[Tensor], object] | None = None) -> Tensor:
        """Normalise the accumulated gradients in place, and return the batch's mean loss as a float64 scalar.

        ``sum_over_ranks`` sums a tensor in place over the processes that weighed the batch's other micro-batches.
        """
        if sum_over_ranks is not None:
            sum_over_ranks(self._totals)
        loss, weight = self._totals.unbind()
        if gradients:
            with torch.no_grad():
                precise = any(gradient.dtype == torch.float64 for gradient in gradients)
                torch._foreach_mul_(list(gradients), (1 / weight).to(torch.float64 if precise else torch.float32))
        return loss / weight


@dataclass(frozen=True, slots=True)
class _Term:
    """A summand of a loss. ``count`` is its divisor, or None if that is unknown."""

    count: Tensor | int | None
    is_cross_entropy: bool = False


def count_loss_items(loss: Tensor, num_examples: int) -> Tensor | int:
    """Return the number of items over which ``loss`` is the mean, or ``num_examples`` if that cannot be determined.

    Recognised are torch's losses with ``reduction="mean"``, ``x.mean()`` and ``x.sum() / count``, with constant factors
    and added penalties. In a sum of several means, the first cross entropy decides.
    """
    terms = list(_find_terms(loss.grad_fn, loss.output_nr))
    deciding = terms if len(terms) == 1 else [term for term in terms if term.is_cross_entropy]
    return num_examples if not deciding or deciding[0].count is None else deciding[0].count


def _find_terms(node: Any, output: int) -> Iterator[_Term]:
    """Yield the summands of a scalar in order, except undivided sums, which are penalties."""
    pending = [(node, output)] if node is not None else []
    while pending:
        node, output = pending.pop()
        kind, inputs = _kind(node), _inputs(node)
        if kind == "_DDPSink":  # an identity on all outputs of the model
            pending.append(node.next_functions[output])
        elif _is_linear(node):
            pending += reversed(inputs)
        elif kind in _CROSS_ENTROPIES and node._saved_reduction == _MEAN:
            yield _Term(node._saved_total_weight, is_cross_entropy=True)
        elif kind in _ELEMENT_LOSSES and node._saved_reduction == _MEAN:
            yield _Term(node._saved_self.numel())
        elif kind == "Mean" and not _follows(node, {"Mean", "Sum", "Stack"}):
            yield _Term(node._saved_self_sym_numel)
        elif kind == "Div" and inputs == [node.next_functions[0]] and _is_sum_of_items(inputs[0][0]):
            _zero_gradient_if_empty(node, node._saved_other)
            # Label smoothing adds a second mean to the log-probabilities that it gathers.
            yield _Term(node._saved_other, is_cross_entropy=_sums_gathered(inputs[0][0]))
        elif kind not in _SUMS:
            yield _Term(None)


def _is_linear(node: Any) -> bool:
    """Return True if the node only adds, scales or converts scalars."""
    kind, inputs = _kind(node), _inputs(node)
    if kind in {"Mean", "Sum"}:
        return _shape(*inputs[0]) == ()
    return kind in _LINEAR or kind in _DTENSOR_CONVERSIONS or (kind == "Mul" and len(inputs) == 1)


def _is_sum_of_items(node: Any) -> bool:
    while _is_linear(node) and len(_inputs(node)) == 1:
        ((node, _),) = _inputs(node)
    if _kind(node) in _CROSS_ENTROPIES | _ELEMENT_LOSSES:
        return bool(node._saved_reduction != _MEAN)
    return _kind(node) in _SUMS and not _follows(node, {"Mean", "Stack"})


def _sums_gathered(node: Any) -> bool:
    return _kind(node) == "Sum" and _follows(node, {"Gather"})


def _follows(reduction: Any, kinds: set[str]) -> bool:
    """Return True if the reduced values come from a node of these kinds, through element-wise operations.

    Such values may be one per class or per loss term, so that their number says nothing about the batch.
    """
    pending, seen = _inputs(reduction), set()
    shape = _shape(*pending[0])
    while pending:
        node, output = pending.pop()
        if node not in seen and _shape(node, output) == shape:
            if _kind(node) in kinds:
                return True
            seen.add(node)
            pending += _inputs(node)
    return False


def _zero_gradient_if_empty(division: Any, count: Any) -> None:
    """Keep the division by a count of 0 from sending NaN into the gradients of the other micro-batches."""

    def replace(gradients: tuple[Tensor | None, ...], _incoming: object) -> tuple[Tensor | None, ...]:
        return tuple(None if each is None else torch.where(count != 0, each, 0.0) for each in gradients)

    if type(count) is Tensor:
        division.register_hook(replace)


def _kind(node: Any) -> str:
    return str(node.name()).partition("Backward")[0]


def _inputs(node: Any) -> list[tuple[Any, int]]:
    return [edge for edge in node.next_functions if edge[0] is not None]


def _shape(node: Any, output: int) -> tuple[int, ...]:
    return tuple(node._input_metadata[output].shape)


def _to_float64(count: Any, device: torch.device) -> Tensor:
    if not isinstance(count, Tensor):
        return torch.full((), count, dtype=torch.float64, device=device)
    whole: Tensor = count.full_tensor() if hasattr(count, "full_tensor") else count
    return whole.detach().reshape(()).to(device, torch.float64, non_blocking=whole.device.type == "cpu")
