"""Run the nodes of a trace for a fixed number of slots.

A buffer that depends on the example has one copy per slot, each laid out as in the trace. Every view of one example
is thus a view for all slots, with one more stride.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from ..gradients.fallback import time_loop
from ..gradients.products import widen_product
from ..paths.index_bounds import check_indices
from ..tracing.collectives import COLLECTIVES
from ..tracing.nodes import EXAMPLE, Node, Number, Trace, View, keep_needed, map_views, spread_sources
from ..tracing.recording import fill
from .slot_rules import Rows, Step, map_node

Memory = dict[int, Any]  # a tensor that starts each buffer; the key NUMBERS has the trace's real numbers
Reader = Callable[[Memory], Any]
NUMBERS = -1


class Instruction(NamedTuple):
    """``run`` stores the results of a node. ``rows`` read what it has stored for the slots, with a row for each."""

    node: Node
    run: Callable[[Memory], None]
    rows: Sequence[Reader]
    released: Sequence[int]


@dataclass(frozen=True, slots=True)
class _Placement:
    """The shape and the strides that a result must have."""

    buffer: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype
    is_contiguous: bool

    def store(self, memory: Memory, result: Tensor | None, device: torch.device) -> None:
        if result is not None and result.numel() == math.prod(self.shape):
            if result.dtype == self.dtype and not result.is_conj():
                if self.is_contiguous and result.is_contiguous():
                    memory[self.buffer] = result
                    return
                result = result.reshape(self.shape)
                if all(n == 1 or s == t for n, s, t in zip(self.shape, self.stride, result.stride(), strict=True)):
                    memory[self.buffer] = result
                    return
            result = result.reshape(self.shape)
        placed = memory[self.buffer] = torch.empty_strided(self.shape, self.stride, dtype=self.dtype, device=device)
        if result is None:
            placed.zero_()
        elif placed.numel():
            placed.copy_(result)


class Program:
    """Computes ``outputs`` from the buffers that no node creates.

    Args:
        trace: Gives the layouts and the sources of the buffers.
        nodes: Those of the trace, or a part of them.
        outputs: The views to return, each with a row per slot.
        size: The number of slots.
        device: Runs all nodes, also those that the task's code has moved to the host.
        given: The buffers with a row per slot that the caller provides, besides the trace's inputs.

    Attributes:
        needed: All buffers that the program reads.
        looped: The operators that run once per slot.
        may_wait: Whether an operator may wait for the device, which a CUDA graph must not do.
    """

    def __init__(
        self,
        trace: Trace,
        nodes: Sequence[Node],
        outputs: Sequence[View],
        size: int,
        device: torch.device,
        given: Collection[int] = (),
    ) -> None:
        self.size, self.device, self._layouts = size, device, trace.layouts
        self.needed = {view.buffer for view in outputs}
        self.looped, self.may_wait = list[str](), False
        nodes = keep_needed(nodes, self.needed)
        sources = spread_sources(nodes, trace.sources | dict.fromkeys(given, EXAMPLE))
        self._batched = {buffer for buffer, bits in sources.items() if bits & EXAMPLE}
        self._outputs = [self._compile(Rows(view)) for view in outputs]
        alive = {view.buffer for view in outputs}
        self.instructions: list[Instruction] = []
        for node in reversed(nodes):
            targets = [buffer for buffer in node.list_targets() if buffer in self.needed]
            used = {*targets, *(view.buffer for view in node.list_operands())}
            rows = [self._compile(Rows(self._layouts[buffer])) for buffer in targets if buffer in self._batched]
            self.instructions.append(Instruction(node, self._compile_node(node), rows, [*used - alive]))
            alive |= used
        self.instructions.reverse()

    def run(self, memory: Memory, watch: Callable[[Instruction, Memory], None] | None = None) -> list[Tensor]:
        """Return the outputs. ``memory`` has the outer buffers and the inputs, to which the program may write.

        ``watch`` runs each instruction, if it is given.
        """
        memory = memory.copy()
        with torch._C.DisableTorchFunction(), torch.no_grad():
            for instruction in self.instructions:
                if watch is None:
                    instruction.run(memory)
                else:
                    watch(instruction, memory)
                for buffer in instruction.released:
                    memory.pop(buffer, None)  # a sharded weight may be absent
            return [read(memory) for read in self._outputs]

    def list_collectives(self) -> list[tuple[str, tuple[int, ...], bool]]:
        """Return each collective's name and shape, and whether it has a row per slot. All ranks need the same list."""
        nodes = (one.node for one in self.instructions if one.node.func in COLLECTIVES.values())
        return [(one.func.__name__, one.args[0][0].shape, self._is_batched(one.args[0][0])) for one in nodes]

    def _is_batched(self, view: View) -> bool:
        return view.buffer in self._batched

    def _compile_node(self, node: Node) -> Callable[[Memory], None]:
        if "device" in node.kwargs:
            node = node._replace(kwargs=node.kwargs | {"device": self.device})
        places = [self._place(view) if view and view.buffer in self.needed else None for view in node.results or ()]
        step, device = self._choose_step(node), self.device
        func, operands = step.func, node.list_operands()
        if self.size > 1 and operands:
            func = widen_product(func, node.name, operands[0].dtype, device)
        read_args, read_kwargs = self._compile(step.args), self._compile(step.kwargs)

        def run(memory: Memory) -> None:
            result = func(*read_args(memory), **read_kwargs(memory))
            results = iter(result if isinstance(result, (list, tuple)) else (result,))
            for place in places:
                value = next(results, None)
                if place is not None:
                    place.store(memory, value, device)

        return run

    def _choose_step(self, node: Node) -> Step:
        if node.func is fill and node.results and (view := node.results[0]):
            place = self._place(view)
            return Step(partial(_fill, place, self.device), node.args)
        step = map_node(node, self.size, self._is_batched, self.needed) if node.list_operands() else None
        if not any(map(self._is_batched, node.list_operands())):
            reads_scalar = "fill" in node.name and isinstance(node.args[-1], View)
            self.may_wait |= bool(node.list_operands()) and (step is None or reads_scalar or "put" in node.name)
            return Step(node.func, node.args, node.kwargs)
        left: list[View] = []
        map_views(left.append, step and (step.args, step.kwargs))
        if step is not None and not any(map(self._is_batched, left)):
            return step
        name = node.name or node.func.__name__
        self.looped.append(name)
        self.may_wait = True
        args, kwargs = map_views(Rows, (node.args, node.kwargs))
        return Step(partial(_loop, name, node.func, self.size, self.device), args, kwargs)

    def _place(self, view: View) -> _Placement:
        shape, stride = view.shape, view.stride
        if self._is_batched(view):
            shape, stride = (self.size, *shape), (view.count_spanned(), *stride)
        steps = [math.prod(shape[dim + 1 :]) for dim in range(len(shape))]
        is_contiguous = all(n == 1 or s == t for n, s, t in zip(shape, stride, steps, strict=True))
        return _Placement(view.buffer, shape, stride, view.dtype, is_contiguous)

    def _compile(self, value: Any) -> Reader:
        """Return the function that finds an argument."""
        if isinstance(value, Number):
            return lambda memory: memory[NUMBERS][value.index]
        if isinstance(value, View):
            return self._compile_view(value)
        if isinstance(value, Rows):
            return self._compile_rows(value)
        if type(value) not in (tuple, dict):
            return lambda _memory: value
        items = value.items() if type(value) is dict else enumerate(value)
        readers = [(key, self._compile(one)) for key, one in items if not _is_constant(one)]
        copy = dict if type(value) is dict else list

        def read(memory: Memory) -> Any:
            values: Any = copy(value)
            for key, reader in readers:
                values[key] = reader(memory)
            return values

        return read

    def _compile_rows(self, rows: Rows) -> Reader:
        view, layout = rows.view, self._layouts[rows.view.buffer]
        step = layout.count_spanned() * layout.dtype.itemsize // view.dtype.itemsize * self._is_batched(view)
        if rows.is_joined and (view.shape[0] == 1 or view.shape[0] * view.stride[0] == step):
            first = step if view.shape[0] == 1 else view.stride[0]
            shape, stride = (self.size * view.shape[0], *view.shape[1:]), (first, *view.stride[1:])
            return self._compile_view(view._replace(shape=shape, stride=stride))
        read = self._compile_view(view._replace(shape=(self.size, *view.shape), stride=(step, *view.stride)))
        return (lambda memory: read(memory).flatten(0, 1)) if rows.is_joined else read

    def _compile_view(self, view: View) -> Reader:
        (buffer, shape, stride, offset, dtype, is_conj), layout = view, self._layouts[view.buffer]
        if dtype == layout.dtype and not offset and not is_conj:
            return lambda memory: memory[buffer].as_strided(shape, stride)
        count = layout.count_spanned() * (self.size if buffer in self._batched else 1)

        def read(memory: Memory) -> Tensor:
            base: Tensor = memory[buffer]
            if dtype != layout.dtype:
                base = base.as_strided((count,), (1,)).view(dtype)
            values = base.as_strided(shape, stride, int(base.storage_offset()) + offset)
            return values.conj() if is_conj else values

        return read


def _is_constant(value: Any) -> bool:
    if type(value) is tuple:
        return all(map(_is_constant, value))
    return not isinstance(value, (Number, View, Rows))


def _fill(place: _Placement, device: torch.device, value: Any) -> Tensor:
    return torch.empty_strided(place.shape, place.stride, dtype=place.dtype, device=device).fill_(value)


def _loop(name: str, func: Any, size: int, device: torch.device, /, *args: Any, **kwargs: Any) -> list[Tensor | None]:
    is_copied = func.namespace != "aten" and not func._schema.is_mutable  # it could address the other slots' memory

    def select(slot: int, value: Any) -> Any:
        if isinstance(value, (list, tuple)):
            return [select(slot, one) for one in value]
        if not isinstance(value, Tensor):
            return value
        return value[slot].clone() if is_copied and value.stride(0) else value[slot]

    with time_loop(name), check_indices(device):  # a custom operator may call others
        results = [func(*select(s, args), **{k: select(s, v) for k, v in kwargs.items()}) for s in range(size)]
    columns = zip(*results, strict=True) if isinstance(results[0], (list, tuple)) else [results]
    return [torch.stack(list(column)) if isinstance(column[0], Tensor) else None for column in columns]
