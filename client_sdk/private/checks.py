"""Training-mode probes that catch mistakes in a task before DP-SGD starts.

A probe sees a few examples, so it can disprove independence but never establish it.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ...errors import ConfigError
from ..torch_module import HALF
from ..torch_random import seed_everything
from ..torch_trainer import Batches, on_device
from .batching import concatenate, group_by_shape
from .clipper import Clipper, SingleExample, trainable
from .clipping import Bound, Clipped
from .losses import Losses
from .state import ModelState

_SAMPLED = 16  # examples, evenly spaced
_BATCH_SIZE = 8
_UNCLIPPED = Bound(math.inf)
_NORMALIZED = Bound(1e-3)  # clips almost every gradient, so that all examples weigh the same in a comparison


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
            for parameter in trainable(model).values():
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
        expected = self._clip(SingleExample(self._model), self._examples[:1], _UNCLIPPED)
        clipper = build(self._model)
        self._state = self._snapshot()  # Opacus adds attributes to the model
        found = self._clip(clipper, self._examples[:1], _UNCLIPPED)
        error = _distance(found.sums, expected.sums)
        if found.norms_B.isfinite().all() and error > self._tolerance * float(expected.norms_B) + 1e-6:
            raise ConfigError("the clipper's gradients differ from autograd's for this model")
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
        leaks = bool((first.norms_B[1:] > 0).any())
        return leaks or _distance(together, alone) > self._tolerance * _NORMALIZED.clip_norm

    def _clip(self, clipper: Clipper, examples: Sequence[Any], bound: Bound, *, first_only: bool = False) -> Clipped:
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
        return on_device(self._data.collate(copies), self._data.device)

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
