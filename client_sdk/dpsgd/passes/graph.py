"""Record the operators of a pass as a graph, which calls the same kernels without the Python code between them.

Unlike ``make_fx``, the recorder does not import Dynamo, drops no operator that could raise, and keeps a value that the
pass reads as a condition. Views are not recorded: each operand is taken directly from the memory that holds it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import torch
from torch import Tensor, fx
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map

from ..gradients.provenance import list_tensors

Graph = Callable[..., Sequence[Tensor]]


class UnrecordableError(Exception):
    """A graph would not repeat the pass."""


def require_equal(found: object, expected: object) -> None:
    """Raise unless a replay has read the value that the recorded pass read."""
    if found != expected:
        raise UnrecordableError("the pass takes another course")


class GraphRecorder(TorchDispatchMode):
    """Records the operators of a block as a function of ``inputs``. The block may write only to ``writable``."""

    def __init__(self, inputs: Sequence[Tensor], writable: Sequence[Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._graph = fx.Graph()
        self._views: dict[Hashable, fx.Node] = {}
        self._memories: dict[Hashable, fx.Node] = {}
        self._kept: list[Tensor] = []  # keeps their memory from being reused
        self._constants: list[Tensor] = []
        self._random: list[fx.Node] = []
        self._obstacle = ""
        self._first = self._graph.placeholder("constants")
        for number, tensor in enumerate([*inputs, *writable]):
            self._add(tensor, self._graph.placeholder(f"input_{number}"))
        self._read_only = {tensor.untyped_storage()._cdata for tensor in inputs}

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with torch._C.DisableTorchFunction():
            operands = None
            if not self._obstacle and torch.Tag.inplace_view not in func.tags:  # as for squeeze_
                operands = self._attempt(self._read_operands, func, args, kwargs)
            result = func(*args, **kwargs)
            if operands is not None:
                self._attempt(self._record, func, operands, result)
        return result

    def finish(self, outputs: Sequence[Tensor]) -> Graph:
        """Return the function from the inputs, followed by the writable ones, to ``outputs``."""
        if self._obstacle or any(node.users for node in self._random):
            raise UnrecordableError(self._obstacle or "the pass draws from PyTorch's generator")
        self._graph.output([self._find(tensor) for tensor in outputs])
        self._graph.eliminate_dead_code(lambda node: node not in self._random and node.target is not torch.as_strided)
        module, constants = fx.GraphModule(torch.nn.Module(), self._graph), self._constants
        return lambda *inputs: module.forward(constants, *inputs)

    def _attempt(self, function: Callable[..., Any], *args: Any) -> Any:
        """An error must not reach the pass, whose code might catch it."""
        try:
            return function(*args)
        except (UnrecordableError, RuntimeError) as error:  # a sparse tensor, for example, has no storage
            self._obstacle = str(error)
        return None

    def _read_operands(self, func: Any, args: Any, kwargs: Any) -> Any:
        if func is torch.ops.aten.lift_fresh.default:  # torch.tensor() has made it from Python values
            self._constants.append(args[0].clone())
            self._add(args[0], self._graph.call_function(_copy_constant, (self._first, len(self._constants) - 1)))
            return None
        for argument, value in zip(func._schema.arguments, args, strict=False):
            is_written = argument.alias_info is not None and argument.alias_info.is_write
            if is_written and any(one.untyped_storage()._cdata in self._read_only for one in list_tensors([value])):
                raise UnrecordableError("the pass writes to the model")
        return tree_map(lambda leaf: self._find(leaf) if isinstance(leaf, Tensor) else leaf, (args, kwargs))

    def _record(self, func: Any, operands: Any, result: Any) -> None:
        tensors = list_tensors([result])
        if tensors and not func._schema.is_mutable and all(_identify(one) in self._memories for one in tensors):
            return
        node = self._graph.call_function(func, *operands)
        if torch.Tag.nondeterministic_seeded in func.tags:
            self._random.append(node)
        if isinstance(result, Tensor):
            self._add(result, node)
        elif tensors:
            for place, one in enumerate(result):
                if isinstance(one, Tensor):
                    self._add(one, self._graph.call_function(_select, (node, place)))
        elif result is not None:
            self._graph.call_function(require_equal, (node, result))

    def _add(self, tensor: Tensor, node: fx.Node) -> None:
        self._kept.append(tensor)
        self._memories.setdefault(_identify(tensor), node)
        self._views.setdefault((_identify(tensor), *_read_layout(tensor)), node)

    def _find(self, tensor: Tensor) -> fx.Node:
        memory, layout = _identify(tensor), _read_layout(tensor)
        if memory not in self._memories or tensor.is_conj() or tensor.is_neg():
            raise UnrecordableError("the pass reads a tensor of unknown origin")
        if (memory, *layout) not in self._views:
            view = self._graph.call_function(torch.as_strided, (self._memories[memory], *layout))
            self._views[memory, *layout] = view
        return self._views[memory, *layout]


def _identify(tensor: Tensor) -> Hashable:
    return tensor.untyped_storage()._cdata, tensor.dtype


def _read_layout(tensor: Tensor) -> tuple[Any, ...]:
    return tuple(tensor.shape), tensor.stride(), tensor.storage_offset()


def _copy_constant(constants: Sequence[Tensor], number: int) -> Tensor:
    return constants[number].clone()


def _select(results: Sequence[Tensor], place: int) -> Tensor:
    return results[place]
