"""Record which calls of a forward pass can be skipped, and the tensors that the other calls read from them.

A call can be skipped if it has a digest, has no side effects, and uses a frozen weight or the result of a skipped call.
For a ResNet with a trainable head, that leaves one tensor to keep: the head's input.
"""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from ...training.batch_types import batch_leaves, map_batch
from ...training.rng import read_generators
from ..checks.digests import UncacheableError
from ..gradients.fallback import is_checkpointed
from ..gradients.model_state import ModelState
from ..vmap.group import is_dense, unobserved
from .encoders import FrozenParts, count_weights
from .tracing import Call, Source, Tracer, list_distinct, read_version


class Output(NamedTuple):
    """A tensor that a skipped call returns. If it is one of the call's inputs, ``input`` is its position."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    input: int | None


class Step(NamedTuple):
    """A skipped call. ``template`` is its result, with the positions of ``outputs`` in place of tensors."""

    name: str
    template: Any
    outputs: tuple[Output, ...]


@dataclass(frozen=True, eq=False)
class Trace:
    """The calls that can be skipped, by digest, and the digests of the tensors to keep. Examples share a trace."""

    steps: dict[bytes, Step]
    kept: tuple[bytes, ...]

    @property
    def kind(self) -> tuple[object, ...]:
        """The skipped calls and the dtypes of their results. Examples of different shapes usually agree in these."""
        return tuple((step.name, *(output.dtype for output in step.outputs)) for step in self.steps.values())

    def describe(self) -> tuple[object, ...]:
        """Return a value that is equal for interchangeable traces."""
        return self.kept, *((digest, step.outputs) for digest, step in self.steps.items())


class _Kept(NamedTuple):
    copy: Tensor
    original: Tensor
    version: int


class Recorder(Tracer):
    """Runs a forward pass in full.

    The frozen modules that are named in ``opened`` are traced operation by operation. The recorder adds those that it
    could not skip in one piece.
    """

    def __init__(self, parts: FrozenParts, opened: set[str]) -> None:
        super().__init__(parts)
        self._opened = opened
        self._steps: dict[bytes, Step] = {}
        self._unread: dict[int, bytes] = {}  # the results of skipped calls that no other call has read
        self._kept: dict[bytes, _Kept] = {}
        self._inputs: list[tuple[Tensor, int]] = []  # of skipped calls, with their versions
        self._outputs: dict[bytes, weakref.ref[Tensor]] = {}  # of skipped calls
        self._num_weights = 0
        self._module_inputs: set[int] | None = None  # set while a frozen module runs
        self._is_pure = True

    def record(self, function: Callable[[Any], Any], batch: Any) -> tuple[Any, Trace, list[Tensor]]:
        """Return ``function(batch)``, its trace, and the tensors to keep.

        Raises:
            UncacheableError: little can be skipped, or the pass writes to tensors in a way that a replay would miss.
        """
        result = self.trace(function, batch)
        watched = list(self._inputs)
        if len(self._kept) > 1:  # they may be views of one another
            watched += [(kept.original, kept.version) for kept in self._kept.values()]
        with unobserved():
            has_writes = any(read_version(tensor) != version for tensor, version in watched)
        if has_writes or self._num_weights < self._parts.min_weights:
            raise UncacheableError
        return result, Trace(self._steps, tuple(self._kept)), [kept.copy for kept in self._kept.values()]

    def require_no_log(self) -> None:
        """Raise UncacheableError if the task has kept a tensor for which a replay would give it a placeholder.

        Call this once the model is restored and the pass's graph is freed.
        """
        skipped = [reference for digest, reference in self._outputs.items() if digest not in self._kept]
        self._kept, self._inputs = {}, []
        if any(reference() is not None for reference in skipped):
            gc.collect()  # a reference cycle is not a log
        if any(reference() is not None for reference in skipped):
            raise UncacheableError

    def handle(self, call: Call) -> Any:
        inputs = list_distinct(call.arguments)
        if self._module_inputs is not None:
            self._check_inner_call(call, inputs, self._module_inputs)
            return call.run()
        with unobserved():
            unread = [tensor for tensor in inputs if self._is_unread(tensor)]
            source = self._identify(call, follows_frozen=bool(unread))
            may_skip = self._may_skip(call, inputs, source)
        if call.module is not None and not may_skip:
            return call.run()  # its operations are traced one by one
        with unobserved():
            before = {self._unread[id(one)]: _Kept(one.clone(), one, read_version(one)) for one in unread}
            others = [(tensor, read_version(tensor)) for tensor in inputs if not self._is_unread(tensor)]
        result, is_pure = self._run_checked(call, inputs)
        with unobserved():
            if source and may_skip and is_pure and self._is_replaceable(result, list(before.values()), others):
                self._add_step(call, source, inputs, result)
                self._inputs += others
                return result
            if call.module is not None:
                self._opened.add(call.name)
            self._kept |= before
            self._mark(unread, None)
            is_constant = is_pure and not unread and call.module is None
            self._mark_result(call, result, source if is_constant else None)
        return result

    def _mark(self, tensors: Sequence[Tensor], source: Source | None) -> None:
        super()._mark(tensors, source)
        for tensor in tensors:
            self._unread.pop(id(tensor), None)

    def _is_unread(self, tensor: Tensor) -> bool:
        return id(tensor) in self._unread and self._is_marked(tensor)

    def _may_skip(self, call: Call, inputs: Sequence[Tensor], source: Source | None) -> bool:
        # Activation checkpointing repeats its calls in the backward pass, which is not traced.
        if source is None or not source.has_rows or is_checkpointed():
            return False
        if call.module is not None:
            return call.name not in self._opened
        return any(self._is_unread(tensor) or isinstance(tensor, nn.Parameter) for tensor in inputs)

    def _run_checked(self, call: Call, inputs: Sequence[Tensor]) -> tuple[Any, bool]:
        """Return a call's result, and whether it drew no random numbers and left its module unchanged."""
        state = None
        with unobserved():
            generators = read_generators()
            if call.module is not None:
                state = ModelState(call.module, parameters=False)
                self._module_inputs = set(map(id, inputs))
        self._is_pure = True
        try:
            result = call.run()
        finally:
            self._module_inputs = None
        with unobserved():
            return result, self._is_pure and generators == read_generators() and (state is None or state.is_intact())

    def _check_inner_call(self, call: Call, inputs: Sequence[Tensor], module_inputs: set[int]) -> None:
        """Note whether a frozen module uses anything but its arguments and its own state."""
        with unobserved():
            for tensor in inputs:
                if tensor.requires_grad or (self._is_marked(tensor) and id(tensor) not in module_inputs):
                    self._is_pure = False
        if call.arguments[1].get("generator") is not None:
            self._is_pure = False

    def _is_replaceable(self, result: Any, unread: Sequence[_Kept], others: Sequence[tuple[Tensor, int]]) -> bool:
        """Return whether placeholders can stand for a result, given the inputs with their versions before the call."""
        leaves = [leaf for leaf in batch_leaves(result) if leaf is not None]
        if not leaves or not all(is_dense(leaf) and not leaf.requires_grad for leaf in leaves):
            return False
        for tensor, version in others:
            if read_version(tensor) != version or any(tensor is leaf for leaf in leaves):
                return False
        # A write could reach a kept tensor through a view.
        return not self._kept or all(read_version(one.original) == one.version for one in unread)

    def _add_step(self, call: Call, source: Source, inputs: Sequence[Tensor], result: Any) -> None:
        tensors = list_distinct(result)
        places = {id(tensor): place for place, tensor in enumerate(inputs)}
        numbers = {id(tensor): number for number, tensor in enumerate(tensors)}
        outputs = tuple(Output(tuple(one.shape), one.dtype, one.device, places.get(id(one))) for one in tensors)
        self._steps[source.digest] = Step(call.name, map_batch(lambda leaf: numbers.get(id(leaf)), result), outputs)
        self._mark(tensors, source)
        self._outputs |= {source.select(number).digest: weakref.ref(one) for number, one in enumerate(tensors)}
        self._unread |= {key: source.select(number).digest for key, number in numbers.items()}
        if call.module is not None:
            self._num_weights += count_weights(call.module)
        elif not call.name.startswith("embedding"):
            self._num_weights += sum(tensor.numel() for tensor in inputs if isinstance(tensor, nn.Parameter))
