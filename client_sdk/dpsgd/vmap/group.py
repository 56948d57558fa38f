"""Run code that was written for one example on a group of examples, under ``torch.func.vmap``.

The code sees *batched* tensors, which have the shapes of one example, so it cannot address another. Python values are
common to the group. The pass therefore ends as soon as the examples would differ in a value, a shape or an error.

Only the forward pass is mapped. Autograd works on the unwrapped tensors, whose suffix B marks one row per example.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NoReturn

import torch
from torch import Tensor
from torch._functorch.pyfunctorch import temporarily_pop_interpreter_stack

from ...training.batch_types import batch_leaves, map_batch
from ...training.rng import read_python_generators
from ..gradients.provenance import list_tensors
from .guard import OperatorGuard
from .kept import PassTensors

_functorch: Any = torch._C._functorch
_current: ContextVar[ExampleGroup | None] = ContextVar("foedus_example_group", default=None)


class UnbatchableError(Exception):
    """The examples cannot be kept apart in one pass. Each of them can still run alone.

    ``is_common`` says that the cause lies in the course that all of them have taken, and not in the values of one.
    """

    def __init__(self, reason: str, *, is_common: bool = True) -> None:
        super().__init__(reason)
        self.is_common = is_common


class DivergenceError(Exception):
    """The examples of a group take different courses. ``parts`` numbers those that have agreed so far."""

    def __init__(self, answers: Sequence[Hashable]) -> None:
        super().__init__("the examples take different courses")
        rows: dict[Hashable, list[int]] = {}
        for row, answer in enumerate(answers):
            rows.setdefault(answer, []).append(row)
        self.parts = list(rows.values())


class _Abandoned(BaseException):
    """Ends a pass. A task's ``except Exception`` must not catch it."""


def get_group() -> ExampleGroup | None:
    """Return the group of the current pass, or None if the pass does not use ``vmap``."""
    return _current.get()


def get_mapping_group() -> ExampleGroup | None:
    """Return the group under whose ``vmap`` the caller runs, if any."""
    group = _current.get()
    if group is None or not group.is_mapping:
        return None
    return group


def is_batched(value: Any) -> bool:
    """Return whether a value is a tensor that ``vmap`` holds separately for each example."""
    return isinstance(value, Tensor) and _functorch.is_batchedtensor(value)


@contextmanager
def unobserved() -> Iterator[None]:
    """Hide foedus' own tensor operations from the function modes, which would make them several times slower."""
    group = _current.get()
    with torch._C.DisableTorchFunction():
        was_active = group is not None and group.guard.switch(False)
        try:
            yield
        finally:
            if group is not None:
                group.guard.switch(was_active)


@contextmanager
def open_group(size: int, slots: Sequence[int] | None = None) -> Iterator[ExampleGroup]:
    """Make the pass in the block use ``vmap`` on ``size`` rows, of which ``slots`` or else all hold an example."""
    group = ExampleGroup(size, slots)
    token = _current.set(group)
    try:
        yield group
    finally:
        _current.reset(token)
        group.tensors.unwrap_kept()


class ExampleGroup:
    """The examples of one pass.

    Attributes:
        size: The number of rows.
        slots: The rows that hold an example. The others have no say in the course of the pass.
        course: The functions that the pass has called, and the values that it has read.
        observe: Is called with each result that the task's code receives, with one row per example.
        is_looping: Whether a function is running once per example.
        is_mapping: Whether the running code is under the group's ``vmap``.
        guard: Ends the pass if an operator bypasses ``MappedOperations``.
        tensors: Those that the task's code has received, and may keep.
    """

    def __init__(self, size: int, slots: Sequence[int] | None = None) -> None:
        self.size = size
        self.slots = range(size) if slots is None else slots
        self.course: list[Hashable] = []
        self.observe: Callable[[Tensor], None] | None = None
        self.is_looping = False
        self.is_mapping = False
        self.guard = OperatorGuard(self.refuse)
        self.tensors = PassTensors()
        self._level = 0
        self._failures: list[Exception] = []

    def map(self, function: Callable[[Any], Any], stacked: Any) -> Any:
        """Call ``function`` as if on each of the stacked batches of one, and stack the tensors that it returns.

        Raises:
            DivergenceError: the group has to be divided.
            UnbatchableError: the function does not work under ``vmap`` for at least one example.
        """

        def run(marker: Tensor) -> Any:
            self._level = _functorch.maybe_get_level(marker)
            batch = map_batch(self._wrap_input, stacked)
            self.is_mapping = True
            self.guard.switch(True)
            try:
                return function(batch)
            finally:
                self.is_mapping = False
                self.guard.switch(False)

        _functorch._set_vmap_fallback_warning_enabled(False)
        before = read_python_generators()
        try:
            result = torch.func.vmap(run, randomness="error")(torch.empty(self.size))
        except (_Abandoned, Exception):
            if not self._failures:
                raise
        if self._failures:  # even if the task has caught the exception and carried on
            raise self._failures.pop(0)
        if read_python_generators() != before:
            raise UnbatchableError("the model or the loss draws from random or numpy.random instead of torch")
        return result

    def abandon(self, error: Exception) -> NoReturn:
        """End the pass, and make ``map`` raise the error."""
        self._failures.append(error)
        raise _Abandoned

    def refuse(self, reason: str) -> NoReturn:
        """End the pass with an UnbatchableError."""
        self.abandon(UnbatchableError(reason, is_common=not self.is_looping))

    def require_agreement(self, answers: Sequence[Hashable]) -> None:
        """End the pass unless all examples have the same answer, given that of each row."""
        answers = [answers[slot] for slot in self.slots]
        if len(set(answers)) > 1:
            self.abandon(DivergenceError(answers))
        self.course.append(answers[0])

    def read_common(self, values_B: Tensor) -> Tensor:
        """Return the value that all examples have, on the host, or else end the pass."""
        values_B = values_B.cpu()
        common = values_B[self.slots[0]]
        value = common.tolist()
        # A recorded pass keeps this comparison as a condition.
        if torch.equal(values_B, torch.tensor(value, dtype=common.dtype).view(common.shape).expand_as(values_B)):
            self.course.append(repr(value))
        else:
            self.require_agreement(list(map(repr, values_B.tolist())))
        return common

    def reset_empty_slots(self, tensors: Sequence[Tensor]) -> bool:
        """Give the empty slots an example's values again, from which rounding may have moved them. Return if any."""
        if len(self.slots) == self.size:
            return False
        empty = torch.tensor(sorted({*range(self.size)} - {*self.slots}))
        for values_B in (self.unwrap(tensor).data for tensor in tensors if is_batched(tensor)):
            if is_dense(values_B) and values_B.stride(0):
                distinct_B = values_B[tuple(slice(None if stride else 1) for stride in values_B.stride())]
                distinct_B[empty.to(values_B.device)] = distinct_B[self.slots[0]].clone()
        return True

    def note_result(self, result: Any) -> Any:
        """Return the result of an operation, which the task's code receives."""
        if self.observe is not None:
            for tensor in filter(is_batched, list_tensors([result])):
                self.observe(self.unwrap(tensor))
        return self.tensors.add(result)

    def is_innermost(self) -> bool:
        """Return False while a transform of the task's own is running."""
        return bool(_functorch.maybe_current_level() == self._level)

    def require_innermost(self) -> None:
        """End the pass if the task has started a transform of its own."""
        if not self.is_innermost():
            self.refuse("the model or the loss uses torch.func or a custom autograd.Function")

    def holds(self, tensor: Tensor) -> bool:
        """Return whether a tensor is batched over this group, even inside a transform of the task's own."""
        while (level := _functorch.maybe_get_level(tensor)) > self._level:
            tensor = _functorch.get_unwrapped(tensor)
        return bool(level == self._level)

    def wrap(self, values_B: Tensor) -> Tensor:
        """Return the batched tensor in which each example sees its own row."""
        batched: Tensor = self.tensors.add(_functorch._add_batch_dim(values_B, 0, self._level))
        return batched

    def unwrap(self, tensor: Tensor) -> Tensor:
        """Return a view with one row per example. A tensor that is not batched is expanded."""
        values_B: Tensor = _functorch._remove_batch_dim(tensor, self._level, self.size, 0)
        return values_B

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Leave ``vmap`` for a block that works on unwrapped tensors."""
        self.require_innermost()
        was_active = self.guard.switch(False)
        self.is_mapping = False
        try:
            with temporarily_pop_interpreter_stack():
                yield
        finally:
            self.guard.switch(was_active)
            self.is_mapping = True

    def list_rows(self, tensor: Tensor) -> tuple[Tensor, ...]:
        """Return a tensor as each example sees it."""
        return self.unwrap(tensor).unbind() if is_batched(tensor) else (tensor,) * self.size

    def unbind(self, values: Any) -> list[Any]:
        """Return nested values as each example sees them."""
        rows = {id(leaf): self.list_rows(leaf) for leaf in batch_leaves(values) if is_batched(leaf)}

        def select(row: int) -> Any:
            return map_batch(lambda leaf: rows[id(leaf)][row] if id(leaf) in rows else leaf, values)

        return list(map(select, self.slots))

    def _wrap_input(self, leaf: Any) -> Any:
        if isinstance(leaf, Tensor):
            return self.wrap(leaf)
        if isinstance(leaf, str):
            return UnreadText(self.refuse)
        return leaf


class UnreadText:
    """Replaces a string of the batch, such as a file name. It calls ``refuse`` if the task reads it."""

    def __init__(self, refuse: Callable[[str], NoReturn]) -> None:
        self._end_pass = refuse

    def _refuse(self, *_arguments: Any) -> NoReturn:
        self._end_pass("the model or the loss reads a string of the batch")

    def __getattr__(self, name: str) -> Any:
        getattr("", name)  # hasattr() must answer as for a string
        self._refuse()

    __class__ = str  # type: ignore[assignment]
    __eq__ = __lt__ = __le__ = __gt__ = __ge__ = __hash__ = __repr__ = __format__ = _refuse
    __len__ = __iter__ = __getitem__ = __add__ = __radd__ = __int__ = __float__ = _refuse


def is_dense(value: Any) -> bool:
    """Return whether a value is an ordinary tensor, which loses nothing when it is stacked."""
    return type(value) is Tensor and value.layout == torch.strided and not (value.is_nested or value.is_quantized)
