"""Task validation before DP-SGD, and the choice between batched and single-example clipping.

Only the site's task can permit batched clipping; the plan merely selects among the batched clippers. A probe on a few
examples can disprove their independence but never establish it, so it can only withdraw that permission.
"""

from __future__ import annotations

import copy
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ...core.logs import log_event
from ...errors import ConfigError
from ...plan import ExamplePrivacy
from ..losses import PerExampleLoss
from ..training.conversion import HALF
from ..training.rng import isolated_randomness, seed_everything
from ..training.trainer import Batches, module_mode, to_device
from .clipper import Clipper, GhostClipper, SingleExampleClipper, trainable_parameters
from .clipping import ClipBound, ClippedSums
from .layer_rules import has_rule
from .losses import Losses
from .model_state import ModelState, frozen_statistics, has_statistics
from .sampling import concatenate, group_by_shape

log = logging.getLogger(__name__)


_SAMPLED = 16  # number of evenly spaced training examples that the probe uses
_BATCH_SIZE = 8
_UNCLIPPED = ClipBound(math.inf)
_NORMALIZED = ClipBound(1e-3)  # clips almost every gradient, so that all examples weigh the same in a comparison


class Probe:
    """Runs a throwaway copy of the model on a few training examples.

    Args:
        model: in training mode, with the site's own initial weights. The server's weights could be chosen so that the
            outcome reveals an example.
        data: the training examples.
        losses: the task's losses.
        limit: the largest batch that fits in memory, or None.
    """

    def __init__(self, model: nn.Module, data: Batches, losses: Losses, limit: int | None) -> None:
        self._model, self._data, self._losses = model, data, losses
        self._size = min(_BATCH_SIZE, limit or _BATCH_SIZE)
        count = min(_SAMPLED, len(data.examples))
        self._examples = [data.examples[place * len(data.examples) // count] for place in range(count)]
        self._tolerance = 0.1 if any(p.dtype in HALF for p in model.parameters()) else 0.01
        with torch.no_grad():
            for parameter in trainable_parameters(model).values():
                if not parameter.any():  # a zero matrix hides everything before it
                    parameter.add_(torch.randn_like(parameter), alpha=0.02)
        self._state = self._snapshot()

    def find_written_state(self) -> list[str]:
        """Name the model state that a forward pass changes."""
        self._losses(self._model, self._collate(self._examples[:1]), 1)
        changes = self._state.list_changes()
        self._state.restore()
        return changes

    def require_repeatable(self) -> None:
        """Check for state outside the model, which cannot be restored.

        Raises:
            ConfigError: an example's loss changes after another example has been processed.
        """
        before, _, after = (self._evaluate([self._examples[index]]) for index in (0, -1, 0))
        if self._differ(before, after):
            raise ConfigError(
                "the loss of an example changes from call to call, so DP-SGD cannot bound the influence of one example",
                hint="keep the state of the loss and the collate function in the model, and draw random numbers from "
                "the global generators of torch, numpy or random",
            )

    def loss_depends_on_batch(self) -> bool:
        """Return whether the mean loss of a batch differs from the mean of its examples' own losses."""
        examples = self._examples[:: -(-len(self._examples) // self._size)]
        with _NoDropout():
            alone = sum(self._evaluate([example]) for example in examples)
            try:
                with torch.no_grad():
                    return self._differ(alone, self._evaluate(examples))
            except Exception:  # noqa: BLE001  (training one example at a time does not need batches to work)
                return False

    def require_correct(self, build: Callable[[nn.Module], Clipper]) -> Clipper:
        """Build a clipper and compare it with autograd on one example.

        Raises:
            ConfigError: the clipper does not support the model.
        """
        expected = self._clip(SingleExampleClipper(self._model), self._examples[:1], _UNCLIPPED)
        clipper = build(self._model)
        self._state = self._snapshot()  # Opacus adds attributes to the model
        found = self._clip(clipper, self._examples[:1], _UNCLIPPED)
        error = _distance(found.sums, expected.sums)
        if found.norms_B.isfinite().all() and error > self._tolerance * float(expected.norms_B) + 1e-6:
            raise ConfigError("DP-SGD: the clipper's gradients differ from autograd's for this model")
        return clipper

    def examples_interact(self, clipper: Clipper) -> bool:
        """Return whether clipping a batch differs from clipping its examples one at a time."""
        singles = [self._collate([example]) for example in self._examples]
        largest = {id(single) for single in max(group_by_shape(singles), key=len)}
        examples = [e for e, single in zip(self._examples, singles, strict=True) if id(single) in largest]
        examples = examples[:: -(-len(examples) // self._size)]
        if len(examples) == 1:  # no two have the same shape
            examples *= 2
            if len(group_by_shape(singles[:1] * 2)) > 1:
                return True
        try:
            together = self._clip(clipper, examples, _NORMALIZED).sums
            first = self._clip(clipper, examples, _NORMALIZED, first_only=True)
        except Exception:  # noqa: BLE001  (the task's code rejects concatenated examples)
            return True
        alone = {name: torch.zeros_like(value) for name, value in together.items()}
        for example in examples:
            for name, value in self._clip(clipper, [example], _NORMALIZED).sums.items():
                alone[name] += value
        leaks = bool((first.norms_B[1:] > 0).any())  # the first example's loss has a gradient in another example's row
        return leaks or _distance(together, alone) > self._tolerance * _NORMALIZED.clip_norm

    def _clip(
        self, clipper: Clipper, examples: Sequence[Any], bound: ClipBound, *, first_only: bool = False
    ) -> ClippedSums:
        batch, size = concatenate([self._collate([example]) for example in examples]), len(examples)
        losses = partial(self._losses, self._model, batch, size)
        try:
            with _NoDropout():
                return clipper((lambda: losses()[0]) if first_only else losses, size, bound)
        finally:
            self._state.restore()

    def _evaluate(self, examples: Sequence[Any]) -> float:
        try:
            return float(self._losses(self._model, self._collate(examples), len(examples)).detach().sum())
        finally:
            self._state.restore()

    def _collate(self, examples: Sequence[Any]) -> Any:
        seed_everything(0, self._data.device)
        # Collate functions often remove keys from the examples they are given.
        copies = [copy.copy(example) if isinstance(example, (Mapping, list)) else example for example in examples]
        return to_device(self._data.collate(copies), self._data.device)

    def _snapshot(self) -> ModelState:
        return ModelState(self._model, self._losses.loss, self._losses.example_losses)

    def _differ(self, first: float, second: float) -> bool:
        return abs(first - second) > self._tolerance / 10 * max(abs(first), abs(second)) + 1e-6


class _NoDropout(TorchFunctionMode):
    """Disables dropout, whose masks differ between batch sizes, while the model stays in training mode."""

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        if func is functional.scaled_dot_product_attention:
            if len(args) > 4:
                args = (*args[:4], 0.0, *args[5:])
            else:
                kwargs["dropout_p"] = 0.0
        elif "dropout" in getattr(func, "__name__", "") and "training" in kwargs:
            kwargs["training"] = False
        return func(*args, **kwargs)


def _distance(first: Mapping[str, Tensor], second: Mapping[str, Tensor]) -> float:
    return math.sqrt(sum(float((value - second[name]).square().sum()) for name, value in first.items()))


_INDEPENDENT_LAYERS = frozenset(
    {nn.Sequential, nn.Identity, nn.Flatten, nn.Linear, nn.Embedding, nn.Conv1d, nn.Conv2d, nn.Conv3d}
    | {nn.LayerNorm, nn.RMSNorm, nn.GroupNorm, nn.Dropout}
    | {nn.ReLU, nn.LeakyReLU, nn.ELU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid}
    | {nn.MaxPool1d, nn.MaxPool2d, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d}
)


@dataclass(frozen=True, slots=True)
class ClippingPath:
    """A clipper with its losses and physical batch size.

    Attributes:
        build: makes the clipper for a model.
        losses: the losses to differentiate.
        at_once: the largest number of examples in one forward pass; None for no limit.
    """

    build: Callable[[nn.Module], Clipper]
    losses: Losses
    at_once: int | None


def choose_path(
    fresh: nn.Module,
    data: Batches,
    losses: Losses,
    privacy: ExamplePrivacy,
    at_once: int | None,
    *,
    sharded: bool = False,
) -> ClippingPath:
    """Choose the fastest path that keeps the sensitivity bound, and log it.

    Args:
        fresh: a throwaway copy of the model with the site's own initial weights.
        data: the training examples.
        losses: the task's losses.
        privacy: the plan's settings.
        at_once: the site's limit on examples per forward pass, or None.
        sharded: whether parameters are split over processes, which only the layer rules support.

    Raises:
        ConfigError: the task keeps state outside the model, or a sharded model has a trainable layer without a rule.
    """
    if (
        losses.example_losses is None
        and isinstance(losses.loss, PerExampleLoss)
        and _is_independent(fresh, losses.loss)
    ):
        losses = Losses(losses.loss, losses.loss.per_example)
    build: Callable[[nn.Module], Clipper] = GhostClipper if sharded else partial(build_clipper, privacy=privacy)
    with isolated_randomness(0, data.device), module_mode(fresh, training=True), frozen_statistics(fresh):
        probe = Probe(fresh, data, losses, at_once)
        _warn_of_changes(fresh, probe, losses)
        probe.require_repeatable()
        if losses.example_losses is None:
            if sharded:
                probe.require_correct(build)
            _log_path(
                "one example at a time",
                "the task does not declare that its examples are independent",
                hint="for the faster batched path, give the task example_losses (see foedus.client_sdk.losses)",
            )
            return ClippingPath(build if sharded else SingleExampleClipper, losses, 1)
        try:
            clipper = probe.require_correct(build)
        except ConfigError as error:
            if sharded:
                raise
            _log_path("one example at a time", str(error), logging.WARNING, hint=error.hint)
            return ClippingPath(SingleExampleClipper, losses, 1)
        if at_once != 1 and probe.examples_interact(clipper):
            _log_path(
                "one example at a time",
                "a batch does not give the same gradients as its examples do alone",
                logging.WARNING,
                hint="for the faster batched path, keep examples along the first dimension and do not mix them",
            )
            # Keep the clipper: for independent examples the sum then does not depend on the probe's outcome.
            return ClippingPath(build, losses, 1)
    _log_path("one example at a time" if at_once == 1 else "batched", "independence is known or declared")
    return ClippingPath(build, losses, at_once)


def build_clipper(model: nn.Module, privacy: ExamplePrivacy) -> Clipper:
    """Build the plan's batched clipper: for "auto", the layer rules if they cover the model, else Opacus' functorch.

    Raises:
        ConfigError: Opacus does not support the model.
    """
    supported = all(
        has_rule(module)
        for module in model.modules()
        if any(parameter.requires_grad for parameter in module.parameters(recurse=False))
    )
    if privacy.clipper in ("foedus", "ghost") or (privacy.clipper == "auto" and supported):
        return GhostClipper(model)
    from .opacus_clippers import OpacusClipper  # importing Opacus takes a second

    return OpacusClipper(model, "hooks" if privacy.clipper == "hooks" else "functorch")


def _is_independent(model: nn.Module, loss: PerExampleLoss) -> bool:
    """Return whether model and loss consist only of code that is known to keep examples separate."""
    return type(loss).__module__ == PerExampleLoss.__module__ and all(
        type(module) in _INDEPENDENT_LAYERS
        and getattr(module, "start_dim", 1) > 0
        and getattr(module, "max_norm", None) is None
        and "forward" not in vars(module)
        and not any(value for name, value in vars(module).items() if name.endswith("_hooks"))
        for module in model.modules()
    )


def _warn_of_changes(model: nn.Module, probe: Probe, losses: Losses) -> None:
    """Log where private training differs from plain training by more than clipping and noise."""
    if layers := [name for name, module in model.named_modules() if has_statistics(module)]:
        _log(
            "dp_sgd_statistics_frozen",
            reason=f"normalization layers such as {layers[0]!r} use their running statistics without updating them",
            hint="use GroupNorm unless the model is pretrained",
        )
    if written := probe.find_written_state():
        _log("dp_sgd_state_discarded", reason=f"DP-SGD discards the forward pass's changes to {', '.join(written[:5])}")
    if losses.example_losses is None and probe.loss_depends_on_batch():
        _log(
            "dp_sgd_objective_changed",
            reason="the loss depends on the whole batch, but DP-SGD evaluates it on each example alone: class weights "
            "in a weighted mean cancel, long and short texts count equally, and mixup or in-batch negatives do nothing",
            hint="define the loss per example, for instance with foedus.client_sdk.losses",
        )


def _log_path(path: str, reason: str, level: int = logging.INFO, hint: str | None = None) -> None:
    _log("dp_sgd_path_chosen", level, path=path, reason=reason, **({"hint": hint} if hint else {}))


def _log(event: str, level: int = logging.WARNING, **fields: str) -> None:
    if log.hasHandlers():
        log_event(log, event, level, None, **fields)
    else:  # as in a script that calls simulate(): Python's fallback handler would print the event's name alone
        _log_once(level, "DP-SGD: " + "; ".join(fields.values()))


@cache
def _log_once(level: int, message: str) -> None:
    log.log(level, message)
