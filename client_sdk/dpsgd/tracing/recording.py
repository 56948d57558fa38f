"""Record the operators of one example's pass, below autograd and autocast.

A value that the code reads becomes a condition, and so does the range of an index. The recorder can answer the reads
with given values, so a synthetic example can take any course through the code.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes, _pop_mode, _push_mode

from ...training.rng import read_generators
from ..gradients.bounds_check import RESTRICTED, BoundsCheck, list_valid_arguments
from ..gradients.provenance import list_tensors
from .collectives import COLLECTIVES, NAMESPACES, WAITS
from .nodes import EXAMPLE, OTHER, TRAINED, WEIGHTS, Condition, Node, Number, Outer, Trace, View
from .value_sizes import REWRITES

_current: ContextVar[Recorder | None] = ContextVar("foedus_recorder", default=None)

_FILLS = {"zeros": 0, "ones": 1, "empty": 0, "empty_strided": 0}  # no example may see memory that another has used
_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_DIVISIONS = ("div", "floor_divide", "remainder", "fmod")
_MOST_COPIED_BYTES = 64 << 20  # of an outer tensor that the code writes to
_DEPENDS_ON_VALUES = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}


class Untraceable(BaseException):
    """Ends the recording. The task's code runs on, since stopping it halfway could corrupt a cache of its own."""


def get_recorder() -> Recorder | None:
    """Return the recorder of the running trace, if any."""
    return _current.get()


@contextmanager
def unrecorded() -> Iterator[None]:
    """Keep a block's operators out of the running trace."""
    with torch._C.DisableTorchFunction(), _disable_current_modes():
        yield


def fill(_value: Any) -> None:
    """Stands for the operators that create a constant tensor."""


def call_on_rows(function: Callable[..., Sequence[Tensor]], rows: Sequence[Tensor], *others: Any) -> Sequence[Tensor]:
    """Return ``function(rows, *others)``, which a graph calls once for the rows of all its slots.

    The function must treat the first dimension of ``rows`` as a batch, and return new tensors with that dimension.
    """
    recorder = get_recorder()
    if recorder is None:
        return function(rows, *others)
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        with suppress(Untraceable):
            if not recorder.trace.obstacle:
                results: Sequence[Tensor] = recorder.run(function, (rows, *others), {})
                return results
        return function(rows, *others)


class _Operator(NamedTuple):
    name: str
    is_composite: bool
    is_view: bool
    written: tuple[tuple[int, str], ...]
    fills: bool
    is_random: bool
    has_value_sizes: bool


@cache
def _describe_operator(func: Any) -> _Operator:
    name = func.overloadpacket.__name__ if func.namespace == "aten" else ""
    arguments = enumerate(func._schema.arguments)
    written = tuple((place, one.name) for place, one in arguments if one.alias_info and one.alias_info.is_write)
    is_view = torch.Tag.inplace_view in func.tags or func.namespace in ("prim", "profiler")
    is_view |= name == "_unsafe_view" or (func.is_view and name != "lift_fresh")
    fills = name.removeprefix("new_").removesuffix("_like") in (*_FILLS, "full") and not written
    has_value_sizes = not _DEPENDS_ON_VALUES.isdisjoint(func.tags) or name == "_pack_padded_sequence"
    is_random = torch.Tag.nondeterministic_seeded in func.tags
    has_kernel = partial(torch._C._dispatch_has_kernel_for_dispatch_key, func.name())
    is_composite = func.namespace != "prim" and has_kernel(_COMPOSITE) and not has_kernel(torch._C.DispatchKey.CPU)
    return _Operator(name, is_composite, is_view, written, fills, is_random, has_value_sizes and name != "index")


@dataclass(slots=True)
class _Memory:
    """The buffer of a storage. ``start`` is its offset there in bytes, and ``sources`` are those so far."""

    storage: weakref.ref[torch.UntypedStorage]
    buffer: int
    start: int
    end: int
    sources: int
    version: int = 0


class Recorder(TorchDispatchMode):
    """Records one pass.

    Args:
        sources: The sources of the model's tensors, by the ID of their storage.
        outcomes: The answers to the first reads.
        expected: An earlier trace. Zeros then stand for the example's values, and a departure is an obstacle.

    Attributes:
        outer: The outer tensors that the pass has used.
        stand_ins: The view of each result of which only a part is kept, by the ID of that part.
    """

    def __init__(self, sources: Mapping[int, int], outcomes: Sequence[float], expected: Trace | None = None) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.trace, self.expected = Trace(), expected
        self.outer: Outer = {}
        self.stand_ins: dict[int, View] = {}
        self._sources, self._outcomes = sources, list(reversed(outcomes))
        self._memories: dict[int, _Memory] = {}
        self._outer_buffers: dict[tuple[int, torch.dtype], int] = {}
        self._known: dict[tuple[str, View, int], Any] = {}
        self._joined = 0  # the sources of the operands that were described last

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # the pass runs eagerly, and importing Dynamo takes a second

    @contextmanager
    def record(self) -> Iterator[None]:
        """Record the block."""
        token = _current.set(self)
        try:
            with self:
                yield
        finally:
            _current.reset(token)
            self._known.clear()  # the recorder may outlive its trace, which would look like a log of the task's

    def refuse(self, reason: str) -> NoReturn:
        """End the recording."""
        self.trace.obstacle = self.trace.obstacle or reason
        raise Untraceable

    def add_input(self, tensor: Tensor, sources: int = EXAMPLE) -> None:
        """Mark a contiguous tensor as the next one of the example."""
        buffer = self._add_buffer(tensor, sources).buffer
        self.trace.inputs.append(buffer)
        self.trace.sources[buffer] = sources

    def find_sources(self, tensor: Tensor) -> int:
        """Return the sources of a tensor's values."""
        memory = self._find_memory(tensor)
        return memory.sources if memory else self._sources.get(tensor.untyped_storage()._cdata, OTHER)

    def list_storages(self, sources: int) -> list[weakref.ref[torch.UntypedStorage]]:
        """Return references to the memory that has held results of some sources."""
        return [memory.storage for memory in self._memories.values() if memory.sources & sources]

    def remember(self, purpose: str, tensor: Tensor, compute: Callable[[], Any]) -> Any:
        """Return ``compute()``, or its earlier result if the tensor is unchanged."""
        key = self._identify(purpose, tensor)
        if key not in self._known:
            self._known[key] = compute()
        return self._known[key]

    def require_zero(self, flag: Tensor) -> None:
        """Let only examples use the graph for which a new scalar is zero."""
        self.trace.conditions.append(Condition(self.describe(flag), None))

    def describe(self, value: Any) -> Any:
        """Return an argument as a node holds it."""
        if isinstance(value, Tensor):
            return self._describe_tensor(value)
        if isinstance(value, (list, tuple)):
            return tuple([self.describe(one) for one in value])
        if type(value) is float:
            self.trace.numbers.append(value)
            return Number(len(self.trace.numbers) - 1)
        return value

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, operator = kwargs or {}, _describe_operator(func)
        if types:
            if FakeTensor in types:  # with which a DTensor finds the shape of a result
                return func(*args, **kwargs)
            if any(kind.__torch_dispatch__ is not Tensor.__torch_dispatch__ for kind in types):
                return NotImplemented  # a DTensor comes back as operations on its local shard
        with torch._C.DisableTorchFunction():
            if operator.is_composite:  # autograd decomposes it, but not within another operator or in inference mode
                with self._resume():
                    return func._op_dk(_COMPOSITE, *args, **kwargs)
            if operator.is_view:
                return func(*args, **kwargs)
            if not self.trace.obstacle:
                with suppress(Untraceable):
                    return self._dispatch(func, operator, args, kwargs)
            with nullcontext() if all(one.is_cpu for one in list_tensors(args)) else BoundsCheck():
                return func(*args, **kwargs)

    def _dispatch(self, func: Any, operator: _Operator, args: Any, kwargs: dict[str, Any]) -> Any:
        name = operator.name
        if func.namespace in NAMESPACES:
            return self._communicate(func.overloadpacket.__name__, args)
        if name == "lift_fresh":  # torch.tensor() has made it from Python values
            return self._copy_outer(args[0], 0)
        if operator.fills:
            return self._fill(func, name, args, kwargs)
        if operator.is_random and not _is_switched_off(func, args, kwargs):
            self.refuse(f"{name or func} draws random numbers")
        if name == "native_batch_norm" and args[5] and args[3] is not None:
            self.refuse("batch_norm updates its running statistics")
        is_special = name in REWRITES or name.strip("_") in RESTRICTED or operator.has_value_sizes
        if is_special and self._join_sources([*args, *kwargs.values()]):
            with self._resume():
                result = REWRITES[name](self, *args, **kwargs) if name in REWRITES else NotImplemented
                if result is not NotImplemented:
                    return result
                args = self._restrict(name.strip("_"), args, kwargs)
            if operator.has_value_sizes and self._join_sources(args) & (EXAMPLE | WEIGHTS):
                if name == "_local_scalar_dense":
                    return self._read(args[0])
                self.refuse(f"the size of the result of {name or func} depends on the example's values")
            self.trace.reads_state |= operator.has_value_sizes
        elif "backward" in name and self._known:  # autograd has saved the indices as they were given
            args = tuple(map(self._find_valid, args))
        written = [args[place] if place < len(args) else kwargs.get(key) for place, key in operator.written]
        return self.run(func, args, kwargs, list_tensors(written))

    def run(self, func: Any, args: Any, kwargs: dict[str, Any], written: Sequence[Tensor] = ()) -> Any:
        """Call a function as one node."""
        for tensor in written:
            self._prepare_write(tensor, [*args, *kwargs.values()])
        self._joined = 0
        named = {key: self.describe(value) for key, value in kwargs.items()}
        described = args if "pow" in func.__name__ and type(args[-1]) is float else ()  # its kernel depends on it
        node = Node(func, (*self.describe(args[:-1]), args[-1]) if described else self.describe(args), named, None)
        sources, memories = self._joined, [self._memories[tensor.untyped_storage()._cdata] for tensor in written]
        try:
            result = self._compute(node, args, kwargs, written, sources)
        except Exception:
            self.trace.nodes.append(node)
            raise
        for memory in memories:
            memory.sources, memory.version = memory.sources | sources, memory.version + 1
        results = result if isinstance(result, (list, tuple)) else (result,)
        views = tuple([self._add_result(one, sources) for one in results])
        self._append(Node(func, node.args, named, views, tuple([memory.buffer for memory in memories])))
        return result

    def _prepare_write(self, tensor: Tensor, operands: Sequence[Any]) -> None:
        if self._find_memory(tensor) is None:
            if self._join_sources(operands) & EXAMPLE:
                self.refuse("the model or the loss writes an example's values to a buffer or a log")
            self._copy_outer(tensor, self.find_sources(tensor))
            self.trace.writes_state = True

    def _communicate(self, name: str, args: Any) -> Any:
        if name in WAITS:
            return args[0]
        if name not in COLLECTIVES:
            self.refuse(f"the model or the loss calls the collective {name}")
        return self.run(COLLECTIVES[name], ([args[0][None]], *args[1:]), {})[0][0]

    def _compute(self, node: Node, args: Any, kwargs: dict[str, Any], written: Sequence[Tensor], sources: int) -> Any:
        # A collective always runs, as it does on a rank whose recording has ended.
        if self.expected is not None and sources & EXAMPLE and node.func not in COLLECTIVES.values():
            place = len(self.trace.nodes)
            if place >= len(self.expected.nodes) or node[:3] != (earlier := self.expected.nodes[place])[:3]:
                self.refuse("the task's code has changed")
            if earlier.results == (None,) and len(written) <= 1:  # it writes in place, or asserts
                return written[0] if written else None
            if earlier.results and all(earlier.results):
                tensors = list_tensors(args)
                device = kwargs.get("device") or max((one.device for one in tensors), key=lambda one: one.type != "cpu")
                empty = [_allocate(view, device) for view in earlier.results if view]
                return empty[0] if _returns_tensor(node.func) else empty
        if self.expected is not None or getattr(node.func, "namespace", "aten") == "aten":
            return node.func(*args, **kwargs)
        before, result = read_generators(), node.func(*args, **kwargs)
        if read_generators() != before:
            self.refuse(f"{node.func} draws random numbers")
        return result

    def _append(self, node: Node) -> None:
        place = len(self.trace.nodes)
        if self.expected is not None and [node] != self.expected.nodes[place : place + 1]:
            self.trace.obstacle = "the task's code has changed"
        self.trace.nodes.append(node)

    def _fill(self, func: Any, name: str, args: Any, kwargs: dict[str, Any]) -> Any:
        result, kind = func(*args, **kwargs), name.removeprefix("new_").removesuffix("_like")
        if not isinstance(result, FakeTensor) and not result.is_meta:
            value = self.describe(_FILLS[kind] if kind in _FILLS else args[-1])
            self._append(Node(fill, (value,), {}, (self._add_result(result, 0),)))
        return result.zero_() if "empty" in kind else result

    def _copy_outer(self, tensor: Tensor, sources: int) -> Tensor:
        """Give the graph its own copy of a tensor's memory, to which it may write."""
        if self._find_memory(tensor) is None:
            if tensor.untyped_storage().nbytes() > _MOST_COPIED_BYTES:
                self.refuse("the model or the loss creates or changes a large outer tensor")
            whole = _view_storage(tensor)
            saved = whole if sources else whole.clone()
            source = self._describe_tensor(saved)
            self.trace.sources[source.buffer] = sources
            self._append(Node(torch.ops.aten.clone.default, (source,), {}, (self._add_buffer(whole, sources),)))
        return tensor

    def _read(self, scalar: Tensor) -> Any:
        """Return the value of a scalar, or the given answer, and make it a condition."""
        if scalar.is_complex() or (scalar.is_floating_point() and self.find_sources(scalar) & (EXAMPLE | TRAINED)):
            self.refuse("the model or the loss reads a real number with item(), as for logging")

        def add_condition() -> float:
            value = self._outcomes.pop() if self._outcomes else float(scalar.item())
            copy = self.run(torch.ops.aten._to_copy.default, (scalar,), {"dtype": torch.float64})
            self.trace.conditions.append(Condition(self.describe(copy)._replace(shape=(), stride=()), value))
            return value

        value = self.remember("value", scalar, add_condition)
        if not abs(value) < 2**53:
            self.refuse("the model or the loss reads a number that is too large")
        return value if scalar.is_floating_point() else bool(value) if scalar.dtype == torch.bool else int(value)

    def _restrict(self, name: str, given: Any, kwargs: dict[str, Any]) -> tuple[Any, ...]:
        """Give an operator valid values in place of invalid ones, and make their equality a condition."""

        def substitute(original: Tensor | None, values: Tensor | None, valid: Tensor | None) -> Tensor | None:
            if original is None or values is None or valid is None or valid is values:
                return values
            if torch._C._current_graph_task_id() == -1:  # the forward pass has the conditions
                self.require_zero((valid != values).any())
            if not valid.is_floating_point() and name not in _DIVISIONS:
                self._known[self._identify("valid", original)] = valid
            return valid

        args = list(given if name in _DIVISIONS else map(self._find_valid, given))
        for place, valid in list(list_valid_arguments(name, args, kwargs)):
            if isinstance(valid, list):
                args[place] = list(map(substitute, given[place], args[place], valid))
            else:
                args[place] = substitute(given[place], args[place], valid)
        return tuple(args)

    def _find_valid(self, value: Any) -> Any:
        if not isinstance(value, Tensor) or value.is_floating_point():
            return value
        return self._known.get(self._identify("valid", value), value)

    def _identify(self, purpose: str, tensor: Tensor) -> tuple[str, View, int]:
        memory = self._find_memory(tensor)
        return purpose, self._describe_tensor(tensor), memory.version if memory else 0

    @contextmanager
    def _resume(self) -> Iterator[None]:
        """Record the operators that replace another."""
        _push_mode(self)
        try:
            yield
        finally:
            _pop_mode()

    def _join_sources(self, values: Sequence[Any]) -> int:
        sources = 0
        for tensor in list_tensors(values):
            sources |= self.find_sources(tensor)
        return sources

    def _find_memory(self, tensor: Tensor) -> _Memory | None:
        if tensor.layout != torch.strided or tensor.is_nested or tensor.is_quantized or tensor.is_neg():
            self.refuse("the model or the loss uses a tensor that is not dense")
        storage = tensor.untyped_storage()
        memory = self._memories.get(storage._cdata)
        return memory if memory is not None and memory.storage() is storage else None

    def _describe_tensor(self, tensor: Tensor) -> View:
        memory, offset = self._find_memory(tensor), int(tensor.storage_offset())
        if memory is None:
            buffer = self._find_outer(tensor)
            self._joined |= self.trace.sources[buffer]
        else:
            buffer, offset = memory.buffer, offset - memory.start // tensor.itemsize
            self._joined |= memory.sources
        view = View(buffer, tuple(tensor.shape), tensor.stride(), offset, tensor.dtype, tensor.is_conj())
        spanned = view.count_spanned() if self.expected is None else 0
        if memory and spanned and (offset < 0 or (offset + spanned) * tensor.itemsize > memory.end - memory.start):
            self.refuse("the model or the loss addresses the memory around a tensor")
        return view

    def _find_outer(self, tensor: Tensor) -> int:
        key = tensor.untyped_storage()._cdata, tensor.dtype
        if key not in self._outer_buffers:
            buffer = self._outer_buffers[key] = len(self.trace.layouts)
            whole = self.outer[buffer] = _view_storage(tensor)
            self.trace.layouts.append(View(buffer, (len(whole),), (1,), 0, tensor.dtype))
            self.trace.sources[buffer] = self._sources.get(key[0], OTHER)
        return self._outer_buffers[key]

    def _add_result(self, result: Any, sources: int) -> View | None:
        if not isinstance(result, Tensor) or self._find_memory(result) is not None:
            return None
        return self._add_buffer(result, sources)

    def _add_buffer(self, tensor: Tensor, sources: int) -> View:
        storage, start = tensor.untyped_storage(), int(tensor.storage_offset()) * tensor.itemsize
        view = View(len(self.trace.layouts), tuple(tensor.shape), tensor.stride(), 0, tensor.dtype)
        end = start + view.count_spanned() * tensor.itemsize if self.expected is None else 0
        self._memories[storage._cdata] = _Memory(weakref.ref(storage), view.buffer, start, end, sources)
        self.trace.layouts.append(view)
        return view


def _view_storage(tensor: Tensor) -> Tensor:
    storage = tensor.untyped_storage()
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        whole = torch.empty(0, dtype=tensor.dtype, device=tensor.device)
        return whole.set_(storage, 0, (storage.nbytes() // tensor.itemsize,), (1,))


def _allocate(view: View, device: torch.device) -> Tensor:
    return torch.empty_strided(view.shape, view.stride, dtype=view.dtype, device=device).zero_()


@cache
def _returns_tensor(func: Any) -> bool:
    return hasattr(func, "_schema") and [str(one.type) for one in func._schema.returns] == ["Tensor"]


def _is_switched_off(func: Any, args: Any, kwargs: dict[str, Any]) -> bool:
    """Return whether an operator with dropout draws no numbers in this call."""
    named = Node(func, args, kwargs, None).name_arguments()
    return any(named.get(key) == 0 for key in ("dropout_p", "dropout", "train", "training"))
