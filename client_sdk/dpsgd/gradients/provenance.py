"""Track which tensors of a forward pass are shared by all examples, and which hold the examples' rows.

Shapes alone cannot tell: a table of relative positions may have as many rows as the batch has examples.
"""

from __future__ import annotations

import enum
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, int64, nn

_RESHAPES = frozenset({"view", "reshape", "flatten", "unflatten", "view_as", "reshape_as"})
_LIKE_OTHER = frozenset({"to", "type_as", "expand_as", "view_as", "reshape_as"})  # read no value of the second tensor
_WRITING = ("index_add", "index_copy", "scatter", "scatter_add", "scatter_reduce")
_INDEXING = frozenset({"__getitem__", "index_select", "gather", *_WRITING, *(f"{name}_" for name in _WRITING)})


class Origin(enum.Enum):
    """The relation of a tensor to the examples of a batch."""

    SHARED = enum.auto()  # computed from parameters, buffers and constants alone
    FLATTENED = enum.auto()  # each example owns an equal run of consecutive rows
    REORDERED = enum.auto()  # the data decided the order of the rows


class Provenance:
    """The origin of the tensors in one forward pass over ``size`` examples.

    A tensor of unknown origin counts as batched only if it has exactly one row per example.
    """

    def __init__(self, size: int, constants: Iterable[Tensor]) -> None:
        self._size = size
        self._marks: dict[int, tuple[weakref.ref[Tensor], Origin, int]] = {}
        for constant in constants:
            self._mark(constant, Origin.SHARED)

    def is_shared(self, tensor: Tensor) -> bool:
        """Return whether the tensor is the same for all examples."""
        return self.origin(tensor) is Origin.SHARED

    def is_batched(self, tensor: Tensor, dim: int = 0) -> bool:
        """Return whether splitting ``dim`` into equal parts gives the examples, in order."""
        origin = self.origin(tensor)
        if origin is Origin.FLATTENED:
            return dim == 0
        return origin is None and tensor.dim() > dim and tensor.shape[dim] == self._size

    def record(
        self,
        name: str,
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        inputs: Sequence[Tensor],
        origins: Sequence[Origin | None],
        result: Any,
    ) -> None:
        """Classify the result of the operation ``name`` on ``inputs``, which had ``origins`` before it ran."""
        if origins.count(Origin.SHARED) == len(origins):
            if not name.startswith(("empty", "new_empty")):  # collectives fill these without a trace
                for output in list_tensors([result]):
                    self._mark(output, Origin.SHARED)
        elif Origin.REORDERED in origins or (name in _INDEXING and self._reorders(name, args, kwargs)):
            for output in list_tensors([result]):
                self._mark(output, Origin.REORDERED)
        elif name in _RESHAPES or Origin.FLATTENED in origins:
            pairs = zip(inputs, origins, strict=True)
            lengths = [tensor.shape[0] for tensor, origin in pairs if origin is Origin.FLATTENED]
            for output in list_tensors([result]):
                rows = output.shape[0] if output.dim() else 0
                if rows <= self._size or rows % self._size:
                    continue
                if rows in lengths or (name in _RESHAPES and self.is_batched(inputs[0])):
                    self._mark(output, Origin.FLATTENED)

    def _reorders(self, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Return whether the operation selects or moves rows by an index that may depend on the data."""
        if name == "__getitem__":
            index = args[1][0] if isinstance(args[1], tuple) and args[1] else args[1]
            by_data = isinstance(index, list) or (isinstance(index, Tensor) and not self.is_shared(index))
            return by_data and not self.is_shared(args[0]) and not self._looks_up(args[0], index)
        source = args[0] if args else kwargs["input"]
        if name == "index_select" and self.is_shared(source):
            return False
        return (args[1] if len(args) > 1 else kwargs.get("dim")) in (0, -source.dim())

    def _looks_up(self, table: Tensor, index: object) -> bool:
        """Return whether each example reads its own rows from a table that is not a batch, such as stored features."""
        is_table = self.origin(table) is None and not table.requires_grad and not self.is_batched(table)
        return is_table and isinstance(index, Tensor) and index.dtype == int64 and self.is_batched(index)

    def origin(self, tensor: Tensor) -> Origin | None:
        """Return what is known about the tensor, if anything."""
        if (mark := self._marks.get(id(tensor))) is None or mark[0]() is not tensor:
            return Origin.SHARED if type(tensor) is not Tensor and isinstance(tensor, nn.Parameter) else None
        # A write through any view changes the version, and may have stored an example's values.
        return None if mark[1] is Origin.SHARED and mark[2] != read_version(tensor) else mark[1]

    def _mark(self, tensor: Tensor, origin: Origin) -> None:
        self._marks[id(tensor)] = (weakref.ref(tensor), origin, read_version(tensor))


def list_inputs(name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Tensor]:
    """Return the tensors whose values the operation ``name`` reads."""
    return list_tensors(args[:1] if name in _LIKE_OTHER else [*args, *kwargs.values()])


def list_tensors(values: Iterable[Any]) -> list[Tensor]:
    """Return the tensors in nested lists and tuples."""
    tensors = []
    for value in values:
        if isinstance(value, Tensor):
            tensors.append(value)
        elif isinstance(value, (list, tuple)):
            tensors += list_tensors(value)
    return tensors


def read_version(tensor: Tensor) -> int:
    """Return a number that changes with each write to a tensor or to one of its views."""
    return 0 if tensor.is_inference() else tensor._version


@contextmanager
def force_eager() -> Iterator[None]:
    """Disable ``torch.compile``, since compiled code would hide its operations from a function mode."""
    with ExitStack() as stack:
        if "torch._dynamo" in sys.modules:
            stack.enter_context(torch.compiler.set_stance("force_eager"))
        yield
