"""Notice a task that logs its examples' values. It needs a pass for each, since ``vmap`` runs Python once per group."""

from __future__ import annotations

import gc
import weakref
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ....core.memory import is_out_of_memory
from ...training.batch_types import batch_leaves, copy_leaf, map_batch, to_device
from ...training.trainer import Loss
from ..gradients.model_state import ModelState
from ..gradients.provenance import force_eager, list_inputs, list_tensors
from ..loss.losses import Losses
from ..runner import Runner
from ..vmap.allow_list import LOSSES

_READS = frozenset({"item", "tolist", "numpy", "__array__", "__int__", "__float__", "__repr__", "__format__"})
_LOSSES = frozenset(LOSSES.split())
_PACKING = frozenset({"_pack_padded_sequence", "_pad_packed_sequence"})  # their second result holds only sizes


def find_logging(runner: Runner, losses: Losses, single: Any, device: torch.device, state: ModelState) -> str | None:
    """Return how a task logs, if it does. Ask before a pass under ``vmap``, which could end between two entries."""
    watch = LoggingWatch()
    example_losses = losses.example_losses and watch.wrap(losses.example_losses)
    losses = replace(losses, loss=watch.wrap(losses.loss), example_losses=example_losses)
    while True:
        try:
            with runner.context(0, device), torch.enable_grad():
                runner.forward(losses, to_device(map_batch(copy_leaf, single), device), 1)
        except Exception as error:  # the caller's own passes report it
            if runner.is_sharded and is_out_of_memory(error):
                raise
        state.restore()
        if not runner.any(watch.end_pass()):
            return (watch.finding or "the task logs on another rank") if runner.any(bool(watch.finding)) else None


class _Mark(NamedTuple):
    tensor: weakref.ref[Tensor]
    is_output: bool  # it depends on a weight as well as on the example
    calls: set[str]  # the functions that have read it


class LoggingWatch(TorchFunctionMode):
    """Follows an example's tensors through a plain pass, and through a second one if the first has kept any.

    A tensor that each pass replaces, such as a hook's latest activation, is not a log.

    Attributes:
        finding: How the task logs, if it does.
    """

    def __init__(self) -> None:
        super().__init__()
        self.finding: str | None = None
        self._marks: dict[int, _Mark] = {}
        self._first: dict[int, _Mark] | None = None

    def wrap(self, loss: Loss) -> Loss:
        """Return a loss whose calls are watched."""

        def watched(model: Any, batch: Any) -> Tensor:
            self._marks |= {id(one): _Mark(weakref.ref(one), False, set()) for one in list_tensors(batch_leaves(batch))}
            with force_eager(), self:
                return loss(model, batch)

        return watched

    def end_pass(self) -> bool:
        """Return whether another pass is needed. Call this once the model is restored and the batch is freed."""
        if self._first is None:
            self._first, self._marks = self._marks, {}
            return self.finding is None and _is_any_alive(self._first)
        if self.finding is None and _is_any_alive(self._first):
            gc.collect()  # a reference cycle is not a log
            if _is_any_alive(self._first):
                self.finding = "the model or the loss collects its examples' tensors, as for logging"
        return False

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, "__name__", "")
        result, inputs = func(*args, **kwargs), list_inputs(name, args, kwargs)
        if _find_marks(self._first or {}, inputs):
            self.finding = "the model or the loss reads a tensor of an earlier example, as for a running total"
        marks, num_weights = _find_marks(self._marks, inputs), sum(isinstance(one, nn.Parameter) for one in inputs)
        is_layer = 0 < num_weights < len(inputs)  # its input has no mark if it comes from the cache of frozen layers
        if not marks and not is_layer:
            return result
        is_output = is_layer or any(mark.is_output for mark in marks)
        if name in _READS and is_output and not isinstance(result, bool):  # a flag only decides a branch
            self.finding = f"the model or the loss reads an output with {name.strip('_')}(), as for logging"
        for mark in marks:
            mark.calls.add(name)
            if "tolist" in mark.calls and not mark.calls.isdisjoint(_LOSSES):  # unlike lengths, which decide shapes
                self.finding = "the loss reads its labels with tolist(), as for counting them"
        for tensor in list_tensors([result]):
            if all(tensor is not one for one in inputs):  # a buffer that is written in place will be restored
                is_size = name in _PACKING and tensor is result[1]
                self._marks[id(tensor)] = _Mark(weakref.ref(tensor), is_output and not is_size, set())
        return result


def _find_marks(marks: dict[int, _Mark], tensors: list[Tensor]) -> list[_Mark]:
    return [marks[id(one)] for one in tensors if id(one) in marks and marks[id(one)].tensor() is one]


def _is_any_alive(marks: dict[int, _Mark]) -> bool:
    return any(mark.tensor() is not None for mark in marks.values())
