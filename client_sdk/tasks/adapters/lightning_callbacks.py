"""The Lightning callbacks that foedus honours: those that freeze parameters, and the choice of the best model.

The trainable parameters are part of a run's layout, which is fixed. They are those of epoch 0.
"""

from __future__ import annotations

import copy
import re
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from ....metrics.reported import is_valid_name
from ....planning.ported_training import BestMetric
from .lightning_calls import LIBRARIES
from .porting import list_overridden

MAX_EPOCHS = 1000  # in which to look for a later stage of fine-tuning; Lightning's default length

# They only report, so a run loses nothing without them.
_REPORTERS = frozenset(
    {"ProgressBar", "ModelSummary", "LearningRateMonitor", "DeviceStatsMonitor", "ThroughputMonitor"}
)


def list_callbacks(module: Any, own: Sequence[Any]) -> list[Any]:
    """Return the trainer's ``own`` callbacks and the module's, which replace those of the same class or a base."""
    given = module.configure_callbacks() or []
    if not isinstance(given, Sequence):
        given = [given]
    kept = [one for one in own if not any(_replaces(other, one) for other in given)]
    return [*kept, *given]


def select_finetuning(callbacks: Sequence[Any]) -> list[Any]:
    """Return the subclasses of ``BaseFinetuning``."""
    return [one for one in callbacks if "BaseFinetuning" in _list_library_classes(one)]


def find_best_metric(callbacks: Sequence[Any]) -> BestMetric | None:
    """Return what the first ``ModelCheckpoint`` that monitors a validation metric selects by."""
    for callback in filter(_is_checkpoint, callbacks):
        if _is_validation_metric(callback.monitor):
            return BestMetric(callback.monitor, callback.mode, allows_noise=callback.monitor.endswith("loss"))
    return None


def list_callbacks_not_run(callbacks: Sequence[Any]) -> list[str]:
    """Return the callbacks, or their hooks, without which training may differ."""
    not_run, finetuning = [], select_finetuning(callbacks)
    for callback in callbacks:
        if callback in finetuning:
            not_run += list_overridden(callback, [name for name in dir(callback) if name.startswith("on_")], LIBRARIES)
        elif _is_checkpoint(callback):
            if callback.monitor and not _is_validation_metric(callback.monitor):
                not_run.append(f"{type(callback).__name__}(monitor={callback.monitor!r})")
        elif not _REPORTERS & _list_library_classes(callback):
            not_run.append(type(callback).__name__)
    return not_run


class Finetuning:
    """One training's calls of each callback's ``finetune_function``, up to a change of the trained parameters.

    The module needs a trainer during all calls. Its ``requires_grad`` is restored, so that trainings can share it.
    """

    def __init__(self, callbacks: Sequence[Any], module: Any, optimizer: Optimizer) -> None:
        self._module, self._parameters, self._optimizer = module, list(module.parameters()), optimizer
        self._callbacks = copy.deepcopy(callbacks, {id(one): one for one in (*module.modules(), *self._parameters)})
        self._has_ended = False
        self._flags = self._read_flags()
        self._flags, self._trained = self._call(0)

    def begin_epoch(self, epoch: int) -> bool:
        """Let the callbacks adjust the learning rates. Return False from the first epoch that changes more."""
        if self._has_ended:
            return False
        before = [(group, dict(group, params=list(group["params"]))) for group in self._optimizer.param_groups]
        _, trained = self._call(epoch)
        self._has_ended = trained != self._trained
        if self._has_ended:
            self._optimizer.param_groups[:] = [group for group, _ in before]
            for group, settings in before:
                group.update(settings)
        return not self._has_ended

    def find_change(self) -> int | None:
        """Return the first epoch that changes the trained parameters."""
        if not self._callbacks:
            return None
        return next((epoch for epoch in range(1, MAX_EPOCHS) if not self.begin_epoch(epoch)), None)

    def _call(self, epoch: int) -> tuple[list[bool], set[int]]:
        """Run the callbacks, and return the resulting ``requires_grad`` flags and the IDs of the trained parameters."""
        original = self._read_flags()
        self._set_flags(self._flags)
        try:
            self._module.trainer.current_epoch = epoch
            for callback in self._callbacks:
                callback.verbose = False  # these calls are repeated in every round
                callback.finetune_function(self._module, epoch, self._optimizer)
            optimized = (one for group in self._optimizer.param_groups for one in group["params"])
            return self._read_flags(), {id(one) for one in optimized if one.requires_grad}
        finally:
            self._set_flags(original)

    def _read_flags(self) -> list[bool]:
        return [parameter.requires_grad for parameter in self._parameters]

    def _set_flags(self, flags: Sequence[bool]) -> None:
        for parameter, flag in zip(self._parameters, flags, strict=True):
            parameter.requires_grad_(flag)


def _list_library_classes(callback: object) -> set[str]:
    return {kind.__name__ for kind in type(callback).__mro__ if kind.__module__.partition(".")[0] in LIBRARIES}


def _replaces(callback: object, other: object) -> bool:
    return isinstance(callback, type(other)) and type(other).__name__ != "Callback"


def _is_checkpoint(callback: object) -> bool:
    return "ModelCheckpoint" in _list_library_classes(callback)


def _is_validation_metric(name: str | None) -> bool:
    """Return whether a name is evidently one that validation logs. Lightning itself appends "_epoch" and "_step"."""
    if not name or not is_valid_name(name) or name.endswith(("_epoch", "_step")):
        return False
    return bool(re.search(r"(?<![a-z])(val|valid|validation|eval)(?![a-z])", name.lower()))
