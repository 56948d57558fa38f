"""Run a model's own forward pass on real records under the ``Recorder``, and skip the nodes of the frozen layers.

A skipped node returns placeholders, which are tensors without values. Those that other nodes read are filled just
before. They then have the bits and the strides of the recorded pass, so skipping changes no result.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ...training.batch_types import batch_leaves, batch_structure, map_batch
from ..checks.digests import hash_batch
from ..gradients.provenance import force_eager, list_tensors
from ..tracing.nodes import CHANGING, EXAMPLE, FROZEN, OTHER, RANDOM, Node, Trace, is_cacheable
from ..tracing.recording import Recorder, Untraceable, _is_switched_off, _Operator, _view_storage
from .encoders import MOST_HASHED, FrozenParts, count_weights

SCALARS = frozenset({bool, int, float, str, type(None), torch.dtype, torch.device})
_READS = frozenset(  # that call no operator
    """tolist numpy __array__ __dlpack__ __repr__ __format__ __reduce_ex__ __deepcopy__ data_ptr untyped_storage tensor
    as_tensor asarray new_tensor""".split()  # noqa: SIM905
)
_REORDERS = ("sort", "topk", "index", "index_select", "flip", "roll")  # they may move a row to another example's place


@dataclass(frozen=True, slots=True, weakref_slot=True)
class Course:
    """A recorded call.

    Attributes:
        trace: Its result lists the containers that the frozen modules have returned.
        digest: Identifies the tensors that are filled. It is the same for any number of rows.
    """

    trace: Trace
    digest: bytes


class SkippingRecorder(Recorder):  # type: ignore[no-untyped-call]
    """Records a call with ``size`` rows, or follows a course that is given with its ``tensors``.

    Attributes:
        digest, tensors: Those of the course.
        num_weights: The frozen weights that a recorded course skips.
    """

    def __init__(
        self, parts: FrozenParts, size: int, course: Course | None = None, tensors: Sequence[Tensor] = ()
    ) -> None:
        super().__init__(parts.sources, (), course.trace if course else None)
        self.digest, self.tensors, self.num_weights, self.trace.result = b"", list(tensors), 0, []
        self._parts, self._size, self._num_reads = parts, size, 0
        self._hash, self._unwritten = hashlib.sha256(), set[int]()
        self._outputs: list[Tensor] = []
        self._is_in_module = self._is_ending = False

    def call(self, forward: Callable[..., Any], arguments: Any, num_reads: int = 0) -> Any:
        """Return the result of ``forward``. That of a followed course is right only if the digests agree.

        Raises:
            Untraceable: the call has left its course, or has recorded ``num_reads`` tensors.
        """
        self._num_reads = num_reads
        with _unobserved():
            for tensor in list_tensors(batch_leaves(arguments)):
                if self._find_memory(tensor) is None:
                    self.add_input(tensor)
        torch.clear_autocast_cache()  # an earlier cast would hide that a weight is trainable
        with ExitStack() as stack:
            for module in self._parts.list_encoders():
                vars(module)["forward"] = partial(self._call_module, module, module.forward)
                stack.callback(vars(module).pop, "forward", None)
            if torch.is_grad_enabled():
                vars(save := partial(self._save))["is_cached"] = True
                stack.enter_context(torch.autograd.graph.saved_tensors_hooks(save, lambda saved: saved))
            with force_eager(), self, _Reads(self):
                result = forward(*arguments[0], **arguments[1])
        # The result, a hook or an attribute may hold a placeholder.
        storages = [memory.storage() for memory in self._memories.values() if is_cacheable(memory.sources)]
        self.read([self._view_whole(storage) for storage in storages if storage is not None])
        return result

    def read(self, tensors: Sequence[Tensor]) -> None:
        """Store or fill the placeholders among some tensors."""
        with _unobserved():
            for tensor in () if self._is_in_module or self.trace.obstacle else filter(self._is_placeholder, tensors):
                shape = [min(size, step * size or 1) for size, step in zip(tensor.shape, tensor.stride(), strict=True)]
                values = _view_storage(tensor).as_strided(shape, tensor.stride(), tensor.storage_offset())
                values = values.view(-1) if values.is_contiguous() else values
                self.remember("read", values, partial(self._transfer, values))

    def _transfer(self, values: Tensor) -> None:
        self.run(_read, (values,), {})
        self._identify_node(None, [values])
        self.digest, memory = self._hash.digest(), self._memories[values.untyped_storage()._cdata]
        if values.numel() == self.trace.layouts[memory.buffer].count_spanned():
            memory.sources |= RANDOM  # what follows from a stored tensor is not worth storing too
        if self.expected is not None:
            values.copy_(self.tensors.pop(0).view(values.shape), non_blocking=True)
            return
        self.tensors.append(values.to("cpu", copy=True, memory_format=torch.contiguous_format))
        if len(self.tensors) == self._num_reads:
            raise Untraceable

    def _save(self, tensor: Tensor) -> Tensor:
        """Keep autograd from holding all tokens for the sake of the first."""
        self.read([tensor])
        with _unobserved():
            return tensor.clone() if not self.trace.obstacle and self._is_placeholder(tensor) else tensor.detach()

    def _dispatch(self, func: Any, operator: _Operator, args: Any, kwargs: dict[str, Any]) -> Any:
        written = list_tensors(args[at] if at < len(args) else kwargs.get(key) for at, key in operator.written)
        is_random = operator.is_random and not _is_switched_off(func, args, kwargs)
        if self._is_in_module:
            if is_random or self._join_sources(args) & CHANGING or self._join_sources(written) & ~OTHER:
                self._stop("a frozen module draws random numbers, reads a trainable weight or writes to a tensor")
            return func(*args, **kwargs)
        if operator.fills:
            result = self._fill(func, operator.name, args, kwargs)
            self._identify_node(func, args[-1:] if "full" in operator.name else [])
            self._unwritten.update([self.describe(result).buffer] * ("empty" in operator.name))
            return result
        memories = [one for one in map(self._find_memory, written) if one and one.buffer not in self.trace.inputs]
        self._unwritten -= {memory.buffer for memory in memories}
        operands = list_tensors([*args, *kwargs.values()])
        is_opaque = any(memory and memory.buffer in self._unwritten for memory in map(self._find_memory, operands))
        if is_opaque or len(memories) < len(written):
            self._stop("the model calls a compiled extension, or writes to its input or a buffer")
            return func(*args, **kwargs)
        ends = is_random or operator.has_value_sizes or not operator.name or self._ends(operands)
        ends |= self._size > 1 and operator.name in _REORDERS
        ends |= is_cacheable(self._join_sources(operands)) and not all(map(self._is_placeholder, written))
        if ends:
            self.read([self._view_whole(one.untyped_storage()) for one in filter(self._is_placeholder, written)])
            self.read(operands)
        else:
            self._identify_node(func, [*args, *kwargs.values()])
        self._is_ending = ends
        result = self.run(func, args, kwargs, written)
        node = self.trace.nodes[-1]
        if ends:
            for memory in filter(None, map(self._find_memory, list_tensors([result, written]))):
                memory.sources |= RANDOM
        elif is_cacheable(self._join_sources(operands)):
            if not all(node.results or ()) and (node.results != (None,) or len(written) != 1):
                self._stop(f"{func} returns more than new tensors")
            weights = (one for one in operands if self.find_sources(one) == FROZEN and operator.name != "embedding")
            self.num_weights += sum(map(Tensor.numel, weights))
        return result

    def _compute(self, node: Node, args: Any, kwargs: dict[str, Any], written: Sequence[Tensor], sources: int) -> Any:
        if self.expected is not None and is_cacheable(sources) and not self._is_ending and node.func is not _read:
            return super()._compute(node, args, kwargs, written, sources)
        return self._outputs if node.func is _encode else node.func(*args, **kwargs)

    def _call_module(self, module: nn.Module, forward: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Make a frozen module one node, so that its Python code is skipped too."""
        leaves = batch_leaves((args, kwargs))
        operands = list_tensors(leaves)
        with _unobserved():
            is_plain = not (self._is_in_module or self.trace.obstacle or {*map(type, leaves)} - {Tensor, *SCALARS})
            ends = is_plain and self._ends(operands)
            is_plain = is_plain and bool(self._join_sources(operands) & EXAMPLE) and not ends
        if ends and not self.digest and count_weights(module) >= self._parts.min_weights:
            self._stop("the encoder follows a trainable layer")  # recording its nodes would only cost time
        if not is_plain:
            return forward(*args, **kwargs)
        settings = [one for layer in module.modules() for one in vars(layer).values() if type(one) in SCALARS]
        settings += [torch.get_autocast_dtype(one) for one in ("cpu", "cuda") if torch.is_autocast_enabled(one)]
        settings += [self._parts.names[module], batch_structure((args, kwargs))]
        settings += [one for one in leaves if type(one) is not Tensor]
        if self.expected is None:
            self._is_in_module = True
            try:
                result = forward(*args, **kwargs)
            finally:
                self._is_in_module = False
            if {*map(type, batch_leaves(result))} - {Tensor, type(None)}:
                self._stop("a frozen module returns more than tensors")
            if self.trace.obstacle:
                return result
            self.num_weights += count_weights(module)
            self.trace.result.append(map_batch(lambda leaf: leaf is not None, result))
        with _unobserved():
            self._outputs = [] if self.expected else [one.clone() for one in list_tensors(batch_leaves(result))]
            values = hashlib.sha256(repr(settings).encode()).digest(), next(module.parameters()), operands
            self._identify_node(None, values)
            self._is_ending = False
            outputs, self._outputs = iter(self.run(_encode, values, {})), []
            if self.expected is not None:
                self.trace.result.append(self.expected.result[len(self.trace.result)])
        return map_batch(lambda is_tensor: next(outputs) if is_tensor else None, self.trace.result[-1])

    def _ends(self, operands: Sequence[Tensor]) -> bool:
        """Return whether a node's operands may change. One from outside the model may do so in each round."""
        foreign = [one for one in operands if self.find_sources(one) == OTHER and self._find_memory(one) is None]
        if foreign and (any(map(self._is_placeholder, operands)) or max(map(Tensor.numel, foreign)) > MOST_HASHED):
            return True
        return bool(self._join_sources(operands) & CHANGING) or any(one.requires_grad for one in operands)

    def _identify_node(self, name: object, values: Sequence[Any]) -> None:
        """Add a node to the digest, without the number of rows."""
        identity = [name, *(one for one in values if not isinstance(one, (Tensor, list, tuple)))]
        for tensor in list_tensors(values):
            view, place = self.describe(tensor), self._parts.places.get(tensor.untyped_storage()._cdata)
            is_foreign = place is None and self._find_memory(tensor) is None
            identity += [tensor.numel() / self._size] * bool(self.find_sources(tensor) & EXAMPLE)
            identity += [view.buffer, view.offset, view.dtype, hash_batch(tensor.cpu()) if is_foreign else place]
        self._hash.update(repr(identity).encode())

    def _view_whole(self, storage: torch.UntypedStorage) -> Tensor:
        memory = self._memories[storage._cdata]
        view = self.trace.layouts[memory.buffer]
        with _unobserved():
            empty = torch.empty(0, dtype=view.dtype, device=storage.device)
            return empty.set_(storage, memory.start // view.dtype.itemsize, view.shape, view.stride)

    def _is_placeholder(self, tensor: Tensor) -> bool:
        return is_cacheable(self.find_sources(tensor))

    def _stop(self, reason: str) -> None:
        """End a call that follows a course. One that is recorded runs on."""
        self.trace.obstacle = reason
        if self.expected is not None:
            raise Untraceable


class _Reads(TorchFunctionMode):
    def __init__(self, recorder: SkippingRecorder) -> None:
        super().__init__()
        self._read = recorder.read

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__name__", "") in _READS:
            self._read(list_tensors(args))
        return func(*args, **(kwargs or {}))


def _read(_values: Tensor) -> None:
    """Stands for the reading of a placeholder."""


def _encode(_settings: bytes, _weight: Tensor, _operands: Sequence[Tensor]) -> None:
    """Stands for the call of a frozen module."""


@contextmanager
def _unobserved() -> Iterator[None]:
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        yield
