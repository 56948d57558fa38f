"""The steps that ``from_trainer`` and ``from_lightning`` share."""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable, Mapping
from dataclasses import fields, replace
from typing import Any

import torch

from ....core.name_lookup import nearest
from ....errors import ConfigError
from ...training.batch_types import batch_leaves
from ..pooled_metrics import PooledMetrics
from ..recipe import Recipe
from ..torch_task import TorchTask

log = logging.getLogger(__name__)


def assemble_task(ported: Mapping[str, Any], recipe: Recipe, options: Mapping[str, Any]) -> TorchTask:
    """Create the task from the ported fields and the user's ``options``, and log what it does not run.

    Raises:
        ConfigError: An option is not a field of ``TorchTask``.
    """
    known = [field.name for field in fields(TorchTask)]
    for name in options.keys() - known:
        raise ConfigError(f"{name!r} is not a field of TorchTask", hint=nearest(name, known))
    if "optimizer" in options:  # the schedule and the clipping were chosen for the code's own optimizer
        settings = recipe.settings
        recipe = replace(recipe, schedule=None, settings=lambda: {"batch_size": settings().get("batch_size")})
    if "metrics" in options:
        recipe = _replace_metrics(recipe, options["metrics"])
    task = TorchTask(**{**ported, "recipe": recipe, **options})
    if recipe.not_run:
        log.warning("Task %r does not run: %s.", task.name, "; ".join(recipe.not_run))
    return task


def _replace_metrics(recipe: Recipe, metrics: object) -> Recipe:
    """Keep the code's choice of the best model only if the metrics that replace the code's are known to have it."""
    best = recipe.best_metric
    if best is None or best.name == "loss":
        return recipe
    if isinstance(metrics, PooledMetrics) and best.name in metrics.layout.metrics:
        return replace(recipe, best_metric=replace(best, allows_noise=True))
    not_run = (*recipe.not_run, f"the choice of the best model by {best.name!r}")
    return replace(recipe, best_metric=None, not_run=not_run)


def list_overridden(instance: object, names: Iterable[str], libraries: Collection[str]) -> list[str]:
    """Return those of the named methods that a class outside the libraries defines, as "Class.method"."""
    found = []
    for name in names:
        owner = next((kind for kind in type(instance).__mro__ if name in vars(kind)), None)
        if owner is not None and owner.__module__.partition(".")[0] not in libraries:
            found.append(f"{owner.__name__}.{name}")
    return found


def find_device(batch: Any) -> torch.device:
    """Return the device of a batch's tensors."""
    return next((leaf.device for leaf in batch_leaves(batch) if torch.is_tensor(leaf)), torch.device("cpu"))
