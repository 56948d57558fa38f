"""Choose between clipping one example at a time and clipping batches.

Only the site's task can permit batches. The plan selects among the batched clippers, and a probe can only withdraw
the permission.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial

from torch import nn

from ...errors import ConfigError
from ...logs import log_event
from ...plan import ExamplePrivacy
from ..losses import PerExampleLoss
from ..torch_random import isolated_randomness
from ..torch_trainer import Batches, mode
from .checks import Probe
from .clipper import Clipper, OnePass, SingleExample
from .losses import Losses
from .rules import has_rule
from .state import frozen_statistics, has_statistics

log = logging.getLogger(__name__)

_INDEPENDENT_LAYERS = frozenset(
    {nn.Sequential, nn.Identity, nn.Flatten, nn.Linear, nn.Embedding, nn.Conv1d, nn.Conv2d, nn.Conv3d}
    | {nn.LayerNorm, nn.RMSNorm, nn.GroupNorm, nn.Dropout}
    | {nn.ReLU, nn.LeakyReLU, nn.ELU, nn.GELU, nn.SiLU, nn.Tanh, nn.Sigmoid}
    | {nn.MaxPool1d, nn.MaxPool2d, nn.AvgPool1d, nn.AvgPool2d, nn.AdaptiveAvgPool1d, nn.AdaptiveAvgPool2d}
)


@dataclass(frozen=True, slots=True)
class ClippingPath:
    """The way per-example gradients are computed.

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
    if losses.example_losses is None and isinstance(losses.loss, PerExampleLoss) and _is_known(fresh, losses.loss):
        losses = Losses(losses.loss, losses.loss.per_example)
    build: Callable[[nn.Module], Clipper] = OnePass if sharded else partial(clipper_for, privacy=privacy)
    with isolated_randomness(0, data.device), mode(fresh, training=True), frozen_statistics(fresh):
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
            return ClippingPath(build if sharded else SingleExample, losses, 1)
        try:
            clipper = probe.require_correct(build)
        except ConfigError as error:
            if sharded:
                raise
            _log_path("one example at a time", str(error), logging.WARNING, hint=error.hint)
            return ClippingPath(SingleExample, losses, 1)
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


def clipper_for(model: nn.Module, privacy: ExamplePrivacy) -> Clipper:
    """Build the plan's batched clipper: for "auto", the layer rules if they cover the model, else Opacus' functorch.

    Raises:
        ConfigError: Opacus does not support the model.
    """
    own = all(
        has_rule(module)
        for module in model.modules()
        if any(parameter.requires_grad for parameter in module.parameters(recurse=False))
    )
    if privacy.clipper in ("foedus", "ghost") or (privacy.clipper == "auto" and own):
        return OnePass(model)
    from .opacus_modes import PerExample  # importing Opacus takes a second

    return PerExample(model, "hooks" if privacy.clipper == "hooks" else "functorch")


def _is_known(model: nn.Module, loss: PerExampleLoss) -> bool:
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
        _log("dp_sgd_state_discarded", reason=f"what the forward pass writes to {', '.join(written[:5])} is undone")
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
