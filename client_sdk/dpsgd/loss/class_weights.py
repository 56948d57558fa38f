"""Class weights under DP-SGD.

A weighted mean over one example cancels its weight, and clipping erases what a weight adds to a gradient's norm. So a
weighted mean gets a constant divisor, and each example is clipped to a *share* of the clip norm: its weight divided by
the largest one. ``WeightRules`` says when that is allowed. See docs/design/dp-sgd.md.

Shape suffixes: B examples, C classes, T targets of one example.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ..gradients.ctc_targets import CTC_LOSSES, check_ctc_targets
from ..gradients.fallback import is_checkpointed
from ..gradients.per_sample_gradients import DenseGradient, PerSampleGradient
from ..loading.failures import log_locally
from .losses import UnsupportedLoss
from .weight_rules import WeightRules, get_weight_rules

log = logging.getLogger(__name__)

# An entry among the per-sample gradients, so that it is averaged over a person's examples too. It holds the share and
# the scale minus 1, which makes a missing entry equal to zeros. The spaces set it apart from parameter names.
WEIGHTING = "share and scale of a record"
MIN_SHARE = 1e-6
MAX_OVER_MEDIAN = 10

DECLARE = "if the loss's weights are not computed from the site's records, give the task public_class_weights=True"
MAKE_PUBLIC = f"put weights in the plan, as in training.parameters.class_weights = [1.0, 19.0]; or, {DECLARE}"

WEIGHT_ARGUMENTS: dict[Callable[..., Tensor], str] = {
    functional.cross_entropy: "weight",
    functional.nll_loss: "weight",
    functional.binary_cross_entropy_with_logits: "pos_weight",
}


def is_weighted_loss(func: Any, kwargs: Mapping[str, Any]) -> bool:
    """Return whether a call has class weights. PyTorch passes them to a function mode by keyword in every case."""
    return func in WEIGHT_ARGUMENTS and kwargs.get(WEIGHT_ARGUMENTS[func]) is not None


def read_shares(gradients: Mapping[str, PerSampleGradient], ones_B: Tensor) -> Tensor:
    """Return each unit's share of the clip norm. It is positive and at most 1, whatever the loss has computed."""
    if WEIGHTING not in gradients:
        return ones_B
    return (ones_B + gradients[WEIGHTING].materialise()[:, 0].to(ones_B)).nan_to_num(1.0).clamp(MIN_SHARE, 1.0)


def read_scales(gradients: Mapping[str, PerSampleGradient], ones_B: Tensor) -> Tensor:
    """Return the factors by which the units' losses, divided by their shares, exceed the unweighted losses."""
    if WEIGHTING not in gradients:
        return ones_B
    return ones_B + gradients[WEIGHTING].materialise()[:, 1].to(ones_B)


@dataclass(slots=True)
class _Targets:
    """The targets of one call of a loss function. All tensors broadcast to the shape of ``weights``.

    Attributes:
        weights: The weight of each target.
        lightest: The smallest weight that the target could have had.
        heaviest: The largest such weight.
        counted: False for targets that are ignored.
        divisor: What a weighted mean divides the weights by, or 1.
        num_averaged: The number of targets that the call averages, or 1.
        coefficients: The factor of each target's loss in the whole loss; 0 under a mask. None until the backward pass.
    """

    weights: Tensor
    lightest: Tensor
    heaviest: Tensor
    counted: Tensor
    divisor: Tensor
    num_averaged: Tensor | int = 1
    coefficients: Tensor | None = None

    def note_use(self, grad: Tensor) -> None:
        grad = _to_plain(grad)
        with torch._C.DisableTorchFunction():  # a trace need not watch this hook for changes
            grad = grad.detach().to(self.weights.dtype)
            self.coefficients = grad[(..., *[None] * (self.weights.dim() - grad.dim()))] / self.num_averaged

    def summarise(self, size: int) -> Tensor:
        """Return the squared norms of each example's weights, of a reference and of weights of 1, [3, B].

        The reference is one target of the heaviest class among others of the lightest. If all were of the heaviest, no
        image with a small lesion would come close.
        """
        if self.coefficients is None:
            return self.weights.new_zeros(3, size)
        factors = self.counted * self.coefficients
        own_BT, lightest_BT, heaviest_BT, plain_BT = (
            torch.where(factors != 0, factors * values / self.divisor, 0).square().reshape(size, -1)
            for values in (self.weights, self.lightest, self.heaviest, self.divisor)
        )
        reference_B = lightest_BT.sum(1) + (heaviest_BT - lightest_BT).amax(1)
        return torch.stack([own_BT.sum(1), reference_B, plain_BT.sum(1)])


class ClassWeights(TorchFunctionMode):
    """The class weights of one forward and backward pass. As a function mode, it finds those of eager code itself."""

    def __init__(self) -> None:
        super().__init__()
        self._calls: list[_Targets] = []

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in CTC_LOSSES:
            check_ctc_targets(args, kwargs or {})
        if not kwargs:
            return func(*args)
        if is_weighted_loss(func, kwargs):
            return self.run(func, args, kwargs)
        return func(*args, **kwargs)

    def run(self, func: Callable[..., Tensor], args: Any, kwargs: Mapping[str, Any]) -> Tensor:
        """Call a weighted loss function, without letting its mean cancel the weights."""
        rules, name = get_weight_rules(), WEIGHT_ARGUMENTS[func]
        target, weight = args[1], rules.select(kwargs[name])
        is_recomputed = not rules.is_public and _is_recomputed()
        if weight is None or is_recomputed:
            if rules.seen is None:  # on a branch that the rehearsal did not reach; a refusal would reveal a record
                _warn_of_ignored_weights()
            else:
                rules.seen.append(None)
            if is_recomputed:  # the backward pass would call the function again, with the loss's own weights
                raise UnsupportedLoss("a checkpointed loss has class weights that are not declared public", DECLARE)
            return func(*args, **{**kwargs, name: None})
        kwargs, weight = {**kwargs, name: weight}, _to_plain(weight)
        is_mean = _is_mean(kwargs)
        divides_by_weights = is_mean and not target.is_floating_point()
        if divides_by_weights:
            kwargs = {**kwargs, "size_average": None, "reduce": None, "reduction": "sum"}
        loss = func(*args, **kwargs)
        if rules.seen is not None:
            rules.seen.append(weight.detach() if weight.grad_fn else weight)
        with torch.no_grad():
            target = _to_plain(target)
            weight = weight.to(torch.promote_types(weight.dtype, torch.float32))
            if func is functional.binary_cross_entropy_with_logits:
                targets = _weigh_binary(target, weight)
            else:
                targets = _weigh_classes(target, weight, kwargs)
        if is_mean:
            targets.num_averaged = targets.counted.sum().clamp(min=1)
        if divides_by_weights:
            targets.divisor = _expect_mean_weight(weight)
            # Activation checkpointing recomputes the loss without this division, so it must not see its operands.
            with torch.autograd.graph.saved_tensors_hooks(Tensor.detach, Tensor.detach):
                loss = loss / (targets.num_averaged * targets.divisor).to(loss.dtype)
        if rules.factor is not None:
            with torch.autograd.graph.saved_tensors_hooks(Tensor.detach, Tensor.detach):
                return loss * rules.factor
        if rules.clips_by_class and loss.requires_grad and targets.weights.numel():
            return self._watch(loss, targets)
        return loss

    def _watch(self, loss: Tensor, targets: _Targets) -> Tensor:
        loss.register_hook(targets.note_use)  # type: ignore[no-untyped-call]
        self._calls.append(targets)
        return loss

    def summarise(self, size: int) -> dict[str, PerSampleGradient]:
        """Return the ``WEIGHTING`` entry after the backward pass, if any.

        The first dimension of each loss's targets must hold the ``size`` examples in order.
        """
        if not self._calls:
            return {}
        norms_3B = torch.stack([targets.summarise(size) for targets in self._calls]).sum(0)
        weighting_B2 = _compare_norms(*norms_3B)
        return {WEIGHTING: DenseGradient(torch.where(weighting_B2[:, :1] > 0, weighting_B2 - 1, 0))}


class PublicWeights(TorchFunctionMode):
    """Gives undeclared weighted losses the plan's class weights, or none, in private evaluation."""

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if not is_weighted_loss(func, kwargs):
            return func(*args, **kwargs)
        weight = WeightRules(is_public=False).select(kwargs[WEIGHT_ARGUMENTS[func]])
        if weight is None:
            _warn_of_ignored_weights()
        return func(*args, **{**kwargs, WEIGHT_ARGUMENTS[func]: weight})


def _is_recomputed() -> bool:
    """Return whether a checkpoint is active. A reentrant one is an autograd function, which disables forward AD."""
    return is_checkpointed() or not torch._C._is_fwd_grad_enabled()


def _compare_norms(own_B: Tensor, reference_B: Tensor, plain_B: Tensor) -> Tensor:
    """Return each example's share and scale, [B, 2]. Both are 0 for an example without targets."""
    shares_B = (own_B / reference_B).sqrt().clamp(MIN_SHARE, 1.0)
    scales_B = (reference_B / plain_B).sqrt()
    return torch.where(plain_B[:, None] > 0, torch.stack([shares_B, scales_B], 1), 0)


@cache
def _warn_of_ignored_weights() -> None:
    reason = "a loss is computed without its class weights, because they are not known to be public"
    log_locally(log, "dp_sgd_class_weights_ignored", reason=reason, hint=MAKE_PUBLIC)


def _weigh_classes(target: Tensor, weight_C: Tensor, kwargs: Mapping[str, Any]) -> _Targets:
    smoothing = kwargs.get("label_smoothing", 0.0)
    weight_C = (1 - smoothing) * weight_C + smoothing * weight_C.mean()
    if target.is_floating_point():  # class probabilities
        weights = (target.movedim(min(1, target.dim() - 1), -1) * weight_C).sum(-1)
        counted = torch.ones_like(weights, dtype=torch.bool)
    else:
        counted = target != kwargs["ignore_index"]
        weights = weight_C.gather(0, torch.where(counted, target, 0).long().flatten()).view(target.shape)
    heaviest = weight_C.max()
    if len(weight_C) > 2:
        heaviest = _limit_weights(weight_C).max()
    return _Targets(weights, weight_C.min(), heaviest, counted, weight_C.new_ones(()))


def _weigh_binary(target: Tensor, pos_weight: Tensor) -> _Targets:
    weights = 1 + (pos_weight - 1) * target
    counted = torch.ones_like(weights, dtype=torch.bool)
    return _Targets(
        weights, pos_weight.clamp(max=1), _limit_weights(pos_weight.clamp(min=1)), counted, weights.new_ones(())
    )


def _limit_weights(weights: Tensor) -> Tensor:
    """Keep one very rare class from making the shares of all other classes smaller than the noise."""
    median = torch.where(weights > 0, weights, torch.nan).nanmedian().nan_to_num(0.0)
    return torch.minimum(weights, MAX_OVER_MEDIAN * median)


def _expect_mean_weight(weight_C: Tensor) -> Tensor:
    """Return the harmonic mean of the positive weights, which is the data's mean weight if they balance the classes."""
    positive_C = weight_C > 0
    return positive_C.sum() / torch.where(positive_C, 1 / weight_C, 0).sum()


def _is_mean(kwargs: Mapping[str, Any]) -> bool:
    deprecated = (kwargs["size_average"], kwargs["reduce"])
    if deprecated == (None, None):
        return bool(kwargs["reduction"] == "mean")
    return False not in deprecated


def _to_plain(values: Tensor) -> Tensor:
    """Return the whole of a tensor that may be a DTensor."""
    if hasattr(values, "full_tensor"):
        values = values.full_tensor()
    return values
