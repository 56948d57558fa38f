"""Follow a forward pass, and identify each tensor by how it was computed.

A tensor has a digest if it was computed only from the example, frozen weights and constants. The digest covers the
operations and their arguments, but not the example's values. Equal examples have equal tensors under equal digests.
"""

from __future__ import annotations

import hashlib
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial, wraps
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from ...training.batch_types import batch_leaves, batch_structure, map_batch
from ..checks.digests import UncacheableError, hash_batch
from ..vmap.group import get_group, is_batched, unobserved
from .encoders import FrozenParts

_METADATA = frozenset(
    {"size", "shape", "dim", "ndim", "numel", "__len__", "__hash__", "dtype", "device", "layout", "requires_grad"}
    | {"is_floating_point", "is_cuda", "is_cpu", "is_nested", "is_sparse"}
)
# Their first integer is usually the batch size, on which a digest must not depend.
_SHAPED = frozenset(
    {"view", "reshape", "expand", "repeat", "broadcast_to", "arange", "zeros", "ones", "full", "new_zeros", "new_ones"}
)
_UNTRACKED_VIEWS = frozenset({"data", "numpy", "__array__"})  # a write through them does not change the version
_SCALARS = frozenset({bool, int, float, str, type(None), type(...), torch.dtype, torch.device, torch.memory_format})
_MAX_HASHED_VALUES = 4096  # of a constant from outside the model, such as the mean of each channel


class Source(NamedTuple):
    """The identity of a tensor or a call.

    Attributes:
        digest: How it was computed.
        has_rows: Whether it depends on the example.
        is_foreign: Whether it is a constant from outside the model. That may change between rounds, as the centre of
            the automatic settings does, so the cache ends before it.
    """

    digest: bytes
    has_rows: bool
    is_foreign: bool = False

    def select(self, number: int) -> Source:
        """Return the source of one of a call's outputs."""
        return self._replace(digest=self.digest + b"/%d" % number)


@dataclass(frozen=True, slots=True)
class Call:
    """A call of an operation, or of the ``forward`` of a frozen ``module``."""

    name: str
    function: Callable[..., Any]
    arguments: tuple[Sequence[Any], Mapping[str, Any]]
    module: nn.Module | None = None

    def run(self) -> Any:
        """Return the call's result."""
        return self.function(*self.arguments[0], **self.arguments[1])

    def map(self, function: Callable[[Any], Any]) -> Call:
        """Return the call with ``function`` applied to each argument."""
        return replace(self, arguments=map_batch(function, self.arguments))


class Tracer(TorchFunctionMode):
    """Passes each operation and each call of a frozen module to ``handle``. It serves one forward pass."""

    def __init__(self, parts: FrozenParts) -> None:
        super().__init__()
        self._parts = parts
        self._sources: dict[int, tuple[weakref.ref[Tensor], Source | None, int]] = {}
        self._counts: Counter[bytes] = Counter()

    def trace(self, function: Callable[[Any], Any], batch: Any) -> Any:
        """Return ``function(batch)``."""
        with unobserved():
            self._mark(list_distinct(batch), Source(b"example", has_rows=True))
        handlers = {module: partial(self._call_module, name, module) for name, module in self._parts.encoders.items()}
        with intercept(handlers), self:
            result = function(batch)
        # The caller may read any tensor of the result.
        return self.handle(Call("data", lambda value: value, ([result], {})))

    def handle(self, call: Call) -> Any:
        """Return the result of a call."""
        raise NotImplementedError

    def read_metadata(self, call: Call) -> Any:
        """Return the result of a call that reads no values."""
        return call.run()

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        if name == "__get__":
            name = getattr(func.__self__, "__name__", name)
        call = Call(name, func, (args, kwargs or {}))
        if name in _METADATA:
            return self.read_metadata(call)
        return self.handle(call)

    def _call_module(self, name: str, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        return self.handle(Call(name, module.forward, (args, kwargs), module))

    def _identify(self, call: Call, *, follows_frozen: bool) -> Source | None:
        """Return the call's source, or None if an argument has none. A repeated call gets another digest.

        ``follows_frozen`` says that an argument is the result of a skipped call.
        """
        if call.name in _UNTRACKED_VIEWS:
            return None
        values = _list_values(call)
        sources = {id(one): self._find_source(one) for one in values if self._is_known(one)}
        if None in sources.values():
            return None
        is_foreign = any(source.is_foreign for source in sources.values() if source)
        described: list[object] = [call.name, batch_structure(call.arguments), _describe_context(call)]
        for value in values:
            if type(value) in _SCALARS:
                described.append(value)
            elif id(value) in sources:
                described.append(sources[id(value)])
            elif digest := _hash_constant(value):
                described.append(digest)
                is_foreign |= id(value) not in self._parts.buffers
            else:
                return None
        if is_foreign and follows_frozen:
            return None
        digest = hashlib.sha256(repr(described).encode()).digest()
        self._counts[digest] += 1
        has_rows = any(source.has_rows for source in sources.values() if source)
        return Source(digest + b"%d" % self._counts[digest], has_rows, is_foreign and not has_rows)

    def _is_marked(self, value: Any) -> bool:
        return id(value) in self._sources and self._sources[id(value)][0]() is value

    def _is_known(self, value: Any) -> bool:
        return self._is_marked(value) or id(value) in self._parts.tensors

    def _find_source(self, tensor: Tensor) -> Source | None:
        if not self._is_marked(tensor):
            return Source(self._parts.tensors[id(tensor)].encode(), has_rows=False)
        _, source, version = self._sources[id(tensor)]
        return source if version == read_version(tensor) else None

    def _mark(self, tensors: Sequence[Tensor], source: Source | None) -> None:
        for number, tensor in enumerate(tensors):
            own = source.select(number) if source and not tensor.requires_grad else None
            self._sources[id(tensor)] = weakref.ref(tensor), own, read_version(tensor)

    def _mark_result(self, call: Call, result: Any, source: Source | None) -> None:
        if call.name == "__setitem__" or call.name in _UNTRACKED_VIEWS:
            result = call.arguments[0][0], result
        self._mark(list_distinct(result), source)


@contextmanager
def intercept(handlers: Mapping[nn.Module, Callable[..., Any]]) -> Iterator[None]:
    """Replace each module's ``forward`` with its handler, which sees the module unmodified."""

    def replace_forward(module: nn.Module) -> None:
        @wraps(module.forward)
        def forward(*args: Any, **kwargs: Any) -> Any:
            own = vars(module).pop("forward", forward)
            try:
                return handlers[module](*args, **kwargs)
            finally:
                vars(module)["forward"] = own

        vars(forward)["is_cached"] = True
        vars(module)["forward"] = forward

    try:
        for module in handlers:
            replace_forward(module)
        yield
    finally:
        for module in handlers:
            vars(module).pop("forward", None)


def list_distinct(value: Any) -> list[Tensor]:
    """Return the tensors of a nested value, each once."""
    return list({id(leaf): leaf for leaf in batch_leaves(value) if isinstance(leaf, Tensor)}.values())


def read_version(tensor: Tensor) -> int:
    """Return a number that changes with each write to a tensor or to one of its views, also under ``vmap``."""
    if is_batched(tensor) and (group := get_group()):
        tensor = group.unwrap(tensor)
    return 0 if tensor.is_inference() else tensor._version


def _list_values(call: Call) -> list[Any]:
    values = []
    omits_integer = call.name in _SHAPED
    for leaf in batch_leaves(call.arguments):
        if omits_integer and type(leaf) is int:
            omits_integer = False
        elif isinstance(leaf, slice):
            values += ["slice", leaf.start, leaf.stop, leaf.step]
        else:
            values.append(leaf)
    return values


def _describe_context(call: Call) -> list[object]:
    """Return what a call depends on besides its arguments: autocast, and a module's mode and other attributes."""
    context: list[object] = [torch.get_autocast_dtype(one) for one in ("cpu", "cuda") if torch.is_autocast_enabled(one)]
    if call.module is not None:
        context += [one for layer in call.module.modules() for one in vars(layer).values() if type(one) in _SCALARS]
    return context


def _hash_constant(value: Any) -> bytes | None:
    if not isinstance(value, Tensor) or is_batched(value) or value.requires_grad:
        return None
    if value.numel() <= _MAX_HASHED_VALUES:
        with suppress(UncacheableError, RuntimeError):
            return hash_batch(value.cpu())
    return None
