"""The operators that one example runs, without the Python code between them.

Views are not operators. Each operand names the buffer that holds it and its strides there, so operators can write in
place as they did in the task's code.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

# The sources of a buffer's values, as bits. ``STATE`` is a buffer of the model, and ``OTHER`` any other outer tensor.
EXAMPLE, RANDOM, TRAINED, FROZEN, STATE, OTHER = (1 << bit for bit in range(6))
WEIGHTS, CHANGING = TRAINED | FROZEN, TRAINED | RANDOM
_NEARBY = 32  # nodes


def is_cacheable(sources: int) -> bool:
    """Return whether frozen layers have computed a buffer from the example, and nothing that changes has a part."""
    return sources & (EXAMPLE | FROZEN | CHANGING) == EXAMPLE | FROZEN


class View(NamedTuple):
    """A tensor, as a part of a buffer."""

    buffer: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int
    dtype: torch.dtype
    is_conj: bool = False

    def count_spanned(self) -> int:
        """Return the number of values from the first to the last."""
        if 0 in self.shape:
            return 0
        return 1 + sum((size - 1) * step for size, step in zip(self.shape, self.stride, strict=True))

    def permute(self, dims: Sequence[int]) -> View:
        return self._replace(shape=tuple(self.shape[d] for d in dims), stride=tuple(self.stride[d] for d in dims))

    def unsqueeze(self, dim: int) -> View:
        shape, stride = self.shape, self.stride
        return self._replace(shape=(*shape[:dim], 1, *shape[dim:]), stride=(*stride[:dim], 1, *stride[dim:]))

    def expand(self, shape: Sequence[int]) -> View:
        padding = len(shape) - len(self.shape)
        kept = zip(self.shape, self.stride, shape[padding:], strict=True)
        return self._replace(shape=tuple(shape), stride=(0,) * padding + tuple(s * (n == m) for n, s, m in kept))


@dataclass(frozen=True, slots=True)
class Number:
    """A real number of the task's code, such as the weight of a loss term. It may change from step to step."""

    index: int


class Node(NamedTuple):
    """A call of an operator.

    Attributes:
        results: The first view of each new buffer, or None for any other result. It is None if the call has raised.
        writes: The buffers that the call changes in place.
    """

    func: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    results: tuple[View | None, ...] | None
    writes: tuple[int, ...] = ()

    @property
    def name(self) -> str:
        """The name of a built-in operator without its overload, or "" for any other function."""
        return self.func.overloadpacket.__name__ if getattr(self.func, "namespace", "") == "aten" else ""

    def list_operands(self) -> list[View]:
        return list(list_views((self.args, tuple(self.kwargs.values()))))

    def list_targets(self) -> list[int]:
        """Return the buffers that the call creates or changes."""
        return [*(view.buffer for view in self.results or () if view), *self.writes]

    def name_arguments(self) -> dict[str, Any]:
        """Return all arguments of an operator by name, in their order."""
        given = dict(zip((one.name for one in self.func._schema.arguments), self.args, strict=False)) | self.kwargs
        named = {one.name: given.get(one.name, one.default_value) for one in self.func._schema.arguments}
        return {name: tuple(value) if type(value) is list else value for name, value in named.items()}


class Condition(NamedTuple):
    """A value that the task's code has read. An example may use the graph only if it has the same one.

    A ``value`` of None stands for an argument's range: the view is 0 if the argument is valid.
    """

    view: View
    value: float | None


class Output:
    """The place of a tensor in the result of a traced function."""

    def __init__(self, view: View) -> None:
        self.view = view


@dataclass(slots=True)
class Trace:
    """One course through the task's code.

    Attributes:
        layouts: The first view of each buffer.
        inputs: The buffers of the example's seed and of its tensors.
        sources: The sources of each buffer that no node creates. A constant of the task's code has none.
        result: The function's result, with an ``Output`` for each tensor.
        obstacle: Why the course has ended early, if it has.
        num_forward: The number of nodes before the backward pass, if there is one.
        reads_state: Whether the code has read values that the calls of its forward pass do not show: those of an outer
            tensor, or any in the backward pass.
        writes_state: Whether the model has to be restored afterwards.
    """

    nodes: list[Node] = field(default_factory=list)
    layouts: list[View] = field(default_factory=list)
    inputs: list[int] = field(default_factory=list)
    sources: dict[int, int] = field(default_factory=dict)
    conditions: list[Condition] = field(default_factory=list)
    numbers: list[float] = field(default_factory=list)
    result: Any = None
    obstacle: str = ""
    num_forward: int = 0
    reads_state: bool = False
    writes_state: bool = False

    @property
    def outcomes(self) -> tuple[float, ...]:
        """The values that have decided the course."""
        return tuple(one.value for one in self.conditions if one.value is not None)


Outer = dict[int, Tensor]  # the whole memory of the weights and the other tensors from outside a trace, by buffer


def list_views(value: Any) -> Iterator[View]:
    """Yield the views in nested tuples."""
    if type(value) is View:
        yield value
    elif type(value) is tuple:
        for one in value:
            yield from list_views(one)


def map_views(function: Callable[[View], Any], value: Any) -> Any:
    """Apply a function to the views in nested tuples and dictionaries."""
    if type(value) is View:
        return function(value)
    if type(value) is dict:
        return {key: map_views(function, one) for key, one in value.items()}
    return tuple(map_views(function, one) for one in value) if type(value) is tuple else value


def keep_needed(nodes: Sequence[Node], needed: set[int]) -> list[Node]:
    """Return the nodes that the ``needed`` buffers depend on, and add the buffers that they read."""
    kept = []
    for node in reversed(nodes):
        if not needed.isdisjoint(node.list_targets()):
            kept.append(node)
            needed.update(view.buffer for view in node.list_operands())
    return kept[::-1]


def spread_sources(nodes: Sequence[Node], sources: dict[int, int]) -> dict[int, int]:
    """Return the sources of all values that each buffer ever holds, given those of the outer ones."""
    edges = [([view.buffer for view in node.list_operands()], node.list_targets()) for node in nodes]
    sources, before = dict(sources), None
    while sources != before:  # a later write also counts for the earlier readers
        before = dict(sources)
        for operands, targets in edges:
            joined = 0
            for buffer in operands:
                joined |= sources.get(buffer, 0)
            sources.update((buffer, sources.get(buffer, 0) | joined) for buffer in targets)
    return sources


def merge_repeats(nodes: Sequence[Node], num_forward: int) -> tuple[list[Node], Callable[[View], View]]:
    """Drop calls that repeat an earlier one, as autocast's casts do. Also return the function that updates a view.

    The backward pass reuses nothing of the forward pass, since it repeats calls to save memory.
    """
    written = {buffer for node in nodes for buffer in node.writes}
    kept, earlier, renamed = list[Node](), dict[str, tuple[int, Node]](), dict[int, int]()

    def rename(view: View) -> View:
        return view._replace(buffer=renamed[view.buffer]) if view.buffer in renamed else view

    for place, node in enumerate(nodes):
        if place == num_forward:
            earlier.clear()
        node = node._replace(args=map_views(rename, node.args), kwargs=map_views(rename, node.kwargs))
        first = node
        if node.name and written.isdisjoint([*node.list_targets(), *(one.buffer for one in node.list_operands())]):
            place, first = earlier.setdefault(repr(node[:3]), (len(kept), node))
            if len(kept) - place > _NEARBY and any(
                view and view.count_spanned() > 1 << 12 for view in node.results or ()
            ):
                first = node  # activation checkpointing repeats it to save memory
        if first is node:
            kept.append(node)
        else:
            renamed.update(zip(node.list_targets(), first.list_targets(), strict=True))
    return kept, rename
