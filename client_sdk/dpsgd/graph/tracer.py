"""Trace a function of one synthetic example. The task's code sees a batch of one, and never a record."""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ....core.memory import is_out_of_memory
from ...training.batch_types import batch_leaves, map_batch
from ...training.rng import read_python_generators
from ..checks.digests import hash_batch
from ..checks.synthetic import UnreadText
from ..encoder_cache.encoders import list_state
from ..gradients.provenance import force_eager, list_tensors
from ..loading.failures import release_frames
from ..tracing.nodes import EXAMPLE, FROZEN, OTHER, RANDOM, STATE, TRAINED, WEIGHTS, Outer, Output, Trace
from ..tracing.randomness import ExampleRandomness
from ..tracing.recording import Recorder, Untraceable, get_recorder, unrecorded
from ..tracing.recurrent import RecurrentLayers
from ..tracing.shards import Shards

_READS = frozenset({"item", "tolist", "__int__", "__float__"})
_EXPORTS = frozenset({"numpy", "__array__", "__dlpack__", "__repr__", "__format__", "__reduce_ex__"})
_CONVERSIONS = frozenset({"tensor", "as_tensor", "asarray", "new_tensor", "new"})
_WATCHED = _READS | _EXPORTS | _CONVERSIONS | {"__bool__", "__index__", "__set__", "one_hot", "embedding", "batch_norm"}
_WATCHED |= {"instance_norm"}
_MOST_LISTED = 16  # values of an example that ``tolist`` turns into conditions


@dataclass(frozen=True, slots=True)
class Recording:
    """A trace with what must not outlive a round: its outer tensors, its result, and the example's memory."""

    trace: Trace
    outer: Outer
    values: Any
    storages: list[weakref.ref[torch.UntypedStorage]]
    trained: list[weakref.ref[torch.UntypedStorage]]  # the memory of what follows from trainable weights

    def describe(self) -> object:
        """Return a value that is equal for traces that compute the same function of the example and the model."""
        trace, outer = self.trace, self.outer.items()
        small = [whole.cpu() for buffer, whole in outer if trace.sources[buffer] in (0, OTHER) and len(whole) < 1 << 16]
        return trace.obstacle, trace.nodes, repr(trace.numbers), hash_batch(small)


class Tracer:
    """Traces functions that take a batch of one, run ``model`` and return tensors in any containers."""

    def __init__(self, model: nn.Module, device: torch.device, shards: Shards) -> None:
        self._device = device
        self._is_recurrent = any(isinstance(module, nn.RNNBase) for module in model.modules())
        self._tensors = [(tensor, STATE) for tensor in list_state(model)]
        parameters = shards.get_parameters(model).values()
        self._tensors += [(shards.get_local(one), TRAINED if one.requires_grad else FROZEN) for one in parameters]

    def trace(
        self,
        function: Callable[[Any], Any],
        single: Any,
        seed: int,
        outcomes: Sequence[float],
        expected: Trace | None = None,
    ) -> Recording:
        """Record the course with the given first outcomes. See ``Recorder``. The model keeps what the pass writes."""
        sources = {one.untyped_storage()._cdata: source for one, source in self._tensors if _has_storage(one)}
        recorder, values = Recorder(sources, outcomes, expected), None
        trace, seed_1 = recorder.trace, torch.full((1,), seed, device=self._device)

        def copy(leaf: Any) -> Any:
            if isinstance(leaf, Tensor):
                zeros = torch.zeros(leaf.shape, dtype=leaf.dtype, device=self._device)
                leaf = zeros.copy_(leaf) if expected is None else zeros
                recorder.add_input(leaf)
            return UnreadText(recorder.refuse) if isinstance(leaf, str) else leaf

        def describe(leaf: Any) -> Any:
            return (
                Output(recorder.stand_ins.get(id(leaf)) or recorder.describe(leaf))
                if isinstance(leaf, Tensor)
                else leaf
            )

        generators = expected is None and read_python_generators()
        try:
            recorder.add_input(seed_1, EXAMPLE | RANDOM)
            values = self._run(function, recorder, map_batch(copy, single), seed_1)
            trace.result = map_batch(describe, values)
        except (Untraceable, Exception) as error:
            if is_out_of_memory(error):
                raise
            release_frames(error)
            trace.obstacle = trace.obstacle or f"the task raises {type(error).__name__} on synthetic values"
        if generators and generators != read_python_generators():
            trace.obstacle = "the model or the loss draws from random or numpy.random instead of torch"
            trace.conditions.clear()
        return Recording(
            trace, recorder.outer, values, recorder.list_storages(EXAMPLE), recorder.list_storages(TRAINED)
        )

    def _run(self, function: Callable[[Any], Any], recorder: Recorder, single: Any, seed_1: Tensor) -> Any:
        with ExitStack() as stack:
            stack.enter_context(warnings.catch_warnings(action="ignore"))
            stack.enter_context(force_eager())
            stack.enter_context(torch.jit.optimized_execution(False))  # type: ignore[attr-defined]
            stack.enter_context(torch.autograd.set_multithreading_enabled(False))
            stack.enter_context(recorder.record())
            stack.enter_context(_PythonReads(recorder))
            stack.enter_context(ExampleRandomness(seed_1))
            if not self._is_recurrent:
                return function(single)
            layers = stack.enter_context(RecurrentLayers())
            return map_batch(layers.remove_padding, function(single))


def differentiate(loss: Tensor, parameters: Mapping[str, Tensor], shards: Shards) -> dict[str, Tensor]:
    """Return the gradients of a traced loss, without those of unused parameters."""
    recorder = get_recorder()
    assert recorder is not None  # noqa: S101  (only traced functions call this)
    if not loss.requires_grad:
        return {}
    recorder.trace.num_forward = len(recorder.trace.nodes)
    # Edges instead of tensors keep the function modes active in the backward pass.
    outputs: Any = [get_gradient_edge(loss)]
    inputs = [get_gradient_edge(parameter) for parameter in parameters.values()]
    kept: dict[str, Tensor] = {}

    def keep(name: str, grad: Tensor) -> Tensor:
        """Free a gradient as soon as it is complete, since those of a whole sharded model may not fit."""
        local = shards.shard_gradient(parameters[name], grad)
        view = recorder.describe(local)
        with unrecorded():
            kept[name] = shards.select_checked(local).clone()
            recorder.stand_ins[id(kept[name])] = view
            return local.new_zeros(()).expand(grad.shape)

    with _PythonCalls() as calls, ExitStack() as hooks:
        for name, parameter in parameters.items() if shards.is_sharded else ():
            hooks.enter_context(parameter.register_hook(partial(keep, name)))  # type: ignore[no-untyped-call]
        grads = torch.autograd.grad(outputs, inputs, allow_unused=True)
    recorder.trace.reads_state |= calls.is_seen
    return {name: kept.get(name, grad) for name, grad in zip(parameters, grads, strict=True) if grad is not None}


class _PythonCalls(TorchFunctionMode):
    """Notes whether Python code runs in a backward pass, as that of a hook or a custom autograd function does."""

    is_seen = False

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self.is_seen |= torch._C._current_graph_task_id() != -1
        return func(*args, **(kwargs or {}))


class _PythonReads(TorchFunctionMode):
    """Handles the calls that the recorder would not see, or that choose operators without a rule for slots."""

    def __init__(self, recorder: Recorder) -> None:
        super().__init__()
        self._recorder = recorder
        self._listed: set[int] = set()
        self._labels: set[int] = set()

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = kwargs or {}, getattr(func, "__name__", "")
        if not self._recorder.trace.obstacle:
            with suppress(Untraceable):
                if name in _WATCHED:
                    return self._call(name, func, args, kwargs)
                if "reduction" in kwargs and len(args) > 1 and _has_storage(args[1]):
                    self._note(self._labels, args[1])
        return func(*args, **kwargs)

    def _call(self, name: str, func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        recorder = self._recorder
        if func is functional.one_hot:  # it would read the range of the classes
            return _encode_one_hot(*args, **kwargs)
        if func is functional.embedding:
            return func(*args, **kwargs | {"sparse": False})
        if name in ("batch_norm", "instance_norm"):
            with ExitStack() as stack:
                stack.callback(torch._C._set_cudnn_enabled, torch._C._get_cudnn_enabled())
                torch._C._set_cudnn_enabled(False)
                return func(*args, **kwargs)
        if name in _CONVERSIONS:
            nested = list_tensors([one for one in (*args, *kwargs.values()) if not isinstance(one, Tensor)])
            if any(recorder.find_sources(one) & (EXAMPLE | WEIGHTS) for one in nested):
                recorder.refuse(f"the model or the loss copies tensors with {name}() instead of stack()")
            recorder.trace.reads_state |= bool(nested)
        elif name == "__set__":
            if func.__self__.__name__ == "data" and not recorder.find_sources(args[0]) & EXAMPLE:
                recorder.trace.writes_state = True
        elif isinstance(args[0], Tensor) and (sources := recorder.find_sources(args[0])) & (EXAMPLE | WEIGHTS):
            return self._read(name, func, args[0], sources)
        elif isinstance(args[0], Tensor) and sources:
            recorder.trace.reads_state = True
        return func(*args, **kwargs)

    def _read(self, name: str, func: Any, tensor: Tensor, sources: int) -> Any:
        refuse = self._recorder.refuse
        if torch._C._dispatch_tls_is_dispatch_key_excluded(torch._C.DispatchKey.Python):
            refuse("the model or the loss copies tensors with a constructor instead of stack()")
        if name in ("__bool__", "__index__"):
            return func(tensor.bool() if name == "__bool__" else tensor)
        if name in _EXPORTS:
            refuse(f"the model or the loss prints or exports a tensor with {name.strip('_')}()")
        is_flag = tensor.dtype == torch.bool and (name != "tolist" or not tensor.dim())
        if sources & EXAMPLE and sources & WEIGHTS and not is_flag:  # a flag only decides a branch
            refuse(f"the model or the loss reads an output with {name.strip('_')}(), as for logging")
        if name != "tolist":
            return func(tensor.long() if name == "__int__" else tensor)
        if tensor.numel() > _MOST_LISTED:
            refuse("the model or the loss reads many values with tolist()")
        self._note(self._listed, tensor)
        return _list_values(tensor)

    def _note(self, buffers: set[int], tensor: Tensor) -> None:
        buffers.add(self._recorder.describe(tensor).buffer)
        if not self._listed.isdisjoint(self._labels):  # unlike lengths, which decide shapes
            self._recorder.refuse("the loss reads its labels with tolist(), as for counting them")


def list_outputs(result: Any) -> list[Output]:
    """Return the tensors of a trace's result."""
    return [leaf for leaf in batch_leaves(result) if isinstance(leaf, Output)]


def _list_values(tensor: Tensor) -> Any:
    return list(map(_list_values, tensor.unbind())) if tensor.dim() else tensor.item()


def _encode_one_hot(tensor: Tensor, num_classes: int = -1) -> Tensor:
    if num_classes == -1:
        num_classes = 1 + int(tensor.max())
    return tensor.new_zeros(*tensor.shape, num_classes).scatter_(-1, tensor[..., None], 1)


def _has_storage(value: Any) -> bool:
    return _is_ordinary(type(value)) and value.layout == torch.strided and torch._C._has_storage(value)


def _is_ordinary(kind: Any) -> bool:
    return issubclass(kind, Tensor) and kind.__torch_dispatch__ is Tensor.__torch_dispatch__
