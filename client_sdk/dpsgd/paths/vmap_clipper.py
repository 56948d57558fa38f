"""Per-sample gradients of a forward pass under ``vmap``.

A layer with a rule keeps its activations and backprops, as in ghost clipping, but here ``vmap`` vouches for their rows.
In any other operation, each example gets its own view of a weight, and so its own gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from ...training.batch_types import map_batch
from ..gradients.fallback import is_checkpointed
from ..gradients.layer_rules import WeightRule, match_rules
from ..gradients.per_sample_gradients import PerSampleGradient
from ..gradients.provenance import list_inputs
from ..loss.class_weights import is_weighted_loss
from ..vmap.group import ExampleGroup, get_group, is_batched
from ..vmap.operations import METADATA, VIEW_ATTRIBUTES, MappedOperations
from .clipper import SingleExampleClipper
from .clipping import ClipBound, ClippedSums
from .hooks import Capture, LayerView, LocalView, capture_gradients

_RESHAPES = frozenset({"flatten", "reshape", "permute"})


class VmapClipper(SingleExampleClipper):
    """Clips the examples of the open group. Without one, it uses ghost clipping for a batch, and else autograd."""

    def __init__(self, model: nn.Module, view: LayerView | None = None) -> None:
        super().__init__(model)
        self._model = model
        self._view = view or StackedView()

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        if get_group() is None and size == 1:
            return super().__call__(losses, size, bound)
        return self.clip(self.capture(losses, size), size, bound)

    def capture(self, losses: Callable[[], Tensor], size: int) -> Mapping[str, PerSampleGradient]:
        group = get_group()
        if group is None:
            return super().capture(losses, size) if size == 1 else capture_gradients(self._model, losses, size)
        return _MappedCapture(self._model, group, self._view).collect(losses)


class StackedView(LocalView):
    """Applies a rule to stacked batches of one."""

    def gradient(self, rule: WeightRule, input_B: Tensor, grad_B: Tensor, size: int) -> PerSampleGradient:
        if rule.needs_input:
            input_B = input_B.flatten(0, 1)
        return super().gradient(rule, input_B, grad_B.flatten(0, 1), size)


class _MappedCapture(Capture):
    """Taps every use of a trainable parameter, so that only batched tensors carry a gradient."""

    def __init__(self, model: nn.Module, group: ExampleGroup, view: LayerView) -> None:
        super().__init__(model, group.size, view)
        self._group = group
        self._operations = MappedOperations(group)
        self._provenance = None
        self._reshaped: dict[int, Tensor] = {}

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        if not self._group.is_mapping or name in METADATA:
            return func(*args, **kwargs)
        if name == "__get__" and getattr(func.__self__, "__name__", "") not in VIEW_ATTRIBUTES:
            return self._operations.call(func, args, kwargs)
        was_active = self._group.guard.switch(False)
        try:
            return self._call(name, func, args, kwargs)
        finally:
            self._group.guard.switch(was_active)

    def _call(self, name: str, func: Any, args: Any, kwargs: Any) -> Any:
        inputs = list_inputs(name, args, kwargs)
        self._name_inputs(inputs)
        is_tracked = torch.is_grad_enabled() and name != "detach"
        if is_tracked and is_checkpointed() and any(map(_requires_grad, inputs)):  # the hooks would see the whole group
            self._group.refuse("the model uses activation checkpointing, or other hooks for saved tensors")
        if is_tracked and any(map(self._is_weight, inputs)):
            if name in _RESHAPES and len(inputs) == 1:  # spectral_norm updates shared buffers from such a view
                view = func(*args, **kwargs)
                return self._reshaped.setdefault(id(view), view)
            result = self._run(func, args, kwargs, inputs)
            if result is not None:
                return result
            args, kwargs = map_batch(self._expand_weight, (args, kwargs))
        elif func is nn.functional.linear and (result := self._run_frozen(func, args, kwargs)) is not None:
            return result
        if is_weighted_loss(func, kwargs):
            with self._operations:
                return self._class_weights.run(func, args, kwargs)
        return self._operations.call(func, args, kwargs)

    def _run(self, func: Any, args: Any, kwargs: Any, inputs: Sequence[Tensor]) -> Tensor | None:
        """Run a layer with the shared weights and tap its output, or return None if no rule covers it."""
        group = self._group
        for call in match_rules(func, args, kwargs, 1):
            if self._is_weight(call.input) or not call.input.dim() or not call.input.numel():
                continue
            rules = self._select_rules(call)
            if rules is None or any(is_batched(tensor) for tensor in inputs if tensor is not call.input):
                continue
            output = self._operations.call(func, args, kwargs)
            with group.suspend():
                output_B = group.unwrap(output)
                if not is_batched(output):  # as for position embeddings
                    output_B = output_B.clone()
                return group.wrap(self._tap_output(output_B, group.unwrap(call.input), rules))
        return None

    def _run_frozen(self, func: Any, args: Any, kwargs: Any) -> Tensor | None:
        if kwargs or not is_batched(args[0]) or any(map(is_batched, args[1:])) or not args[0].dim():
            return None
        with self._group.suspend():
            output_B = self._frozen_linears.run(func, (self._group.unwrap(args[0]), *args[1:]), kwargs)
        return None if output_B is None else self._group.note_result(self._group.wrap(output_B))

    def _is_weight(self, value: Any) -> bool:
        return id(value) in self._names or id(value) in self._reshaped

    def _expand_weight(self, value: Any) -> Any:
        if not self._is_weight(value):
            return value
        with self._group.suspend():
            return self._group.wrap(self._tap_view(value, self._group.unwrap(value), lambda grad_B: iter([grad_B])))


def _requires_grad(tensor: Tensor) -> bool:
    return bool((torch._C._functorch.get_unwrapped(tensor) if is_batched(tensor) else tensor).requires_grad)
