"""Refuse a model whose evaluation needs state that only a training pass writes, because DP-SGD discards such writes."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from ....core.trials import suppress_rejection
from ....errors import CannotLearn
from ...training.batch_types import to_device
from ...training.loading import CPU
from ...training.rng import seed_everything
from ...training.spectral_norm import advance_spectral_norms
from ...training.trainer import module_mode
from ..gradients.model_state import local_values
from ..paths.clipper import trainable_parameters
from .passes import Passes
from .probe import Noiseless, randomize

_TOLERANCE = 0.01


def require_current_state(passes: Passes, load: Callable[[], Any]) -> None:
    """Compare evaluation with training on a synthetic example. Random weights stand for trained ones.

    Only writes to parameters and buffers count. Other attributes, such as an auxiliary loss, are never uploaded.

    Raises:
        CannotLearn: evaluation gives the loss of a training pass with that pass's writes, and another without them.
    """
    runner, model = passes.runner, passes.runner.model
    try:
        _compute_loss(passes, load)
        written = list(_copy_written(passes))
        if not runner.any(bool(written)):
            return
        _reset(passes)
        with module_mode(model, training=False):
            stale = _compute_loss(passes, load)
        _reset(passes)
        trained = _compute_loss(passes, load)
        kept = _copy_written(passes)
        _reset(passes)
        for name, values in _list_tensors(passes).items():
            if name in kept and local_values(kept[name]).shape == local_values(values).shape:
                local_values(values).copy_(local_values(kept[name]))
        with module_mode(model, training=False):
            current = _compute_loss(passes, load)
    finally:
        passes.state.restore()
    gap = abs(stale - trained)
    writes_close_gap = abs(current - trained) < _TOLERANCE * gap
    if runner.any(writes_close_gap and gap > _TOLERANCE * abs(trained)):
        raise CannotLearn(
            "the model's evaluation depends on state that its training passes write, and DP-SGD discards those writes",
            hint="compute that state in evaluation mode too, or use torch.nn.utils.parametrizations.spectral_norm "
            "instead of your own power iteration",
        ) from ValueError(f"a training pass writes {', '.join(written[:5])}")


def _list_tensors(passes: Passes) -> dict[str, Tensor]:
    """Return the parameters and buffers under the names that ``ModelState`` gives them."""
    model = passes.runner.model
    return dict((*model.named_parameters("model"), *model.named_buffers("model")))


def _copy_written(passes: Passes) -> dict[str, Tensor]:
    changes = set(passes.state.list_changes())
    return {name: values.detach().clone() for name, values in _list_tensors(passes).items() if name in changes}


def _reset(passes: Passes) -> None:
    passes.state.restore()
    randomize(trainable_parameters(passes.runner.model), passes.data.device)
    advance_spectral_norms(passes.runner.model)


def _compute_loss(passes: Passes, load: Callable[[], Any]) -> float:
    """Return the loss without dropout, or NaN if the task raises. The model keeps what the pass writes."""
    device = passes.data.device
    seed_everything(0, CPU)
    with suppress_rejection(), passes.runner.context(0, device), torch.no_grad(), Noiseless():
        return float(passes.runner.forward(passes.losses, to_device(load(), device), 1).sum())
    return math.nan
