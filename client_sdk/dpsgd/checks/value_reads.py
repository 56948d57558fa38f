"""Trace whether the course of a forward pass depends on the values of its input.

A pass that fails on synthetic values may succeed on real ones. If it never looked at a value, it fails on all of them.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

_EXPORTS = frozenset({"tolist", "numpy", "__array__", "__dlpack__"})  # these bypass the dispatcher


@dataclass(slots=True)
class ValueReads:
    """The uses of tensor values by a pass.

    Attributes:
        branched: A value became a flag, a count or a shape, or made an operation fail.
        exported: Other values were copied out of PyTorch.
        cut_graph: A differentiable tensor was detached or converted to a number.
    """

    branched: bool = False
    exported: bool = False
    cut_graph: bool = False


@contextmanager
def trace_value_reads() -> Iterator[ValueReads]:
    """Record the uses of tensor values within the block."""
    reads = ValueReads()
    with _Exports(reads), _Operations(reads):
        yield reads


class _Exports(TorchFunctionMode):
    def __init__(self, reads: ValueReads) -> None:
        super().__init__()
        self._reads = reads

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        self._reads.exported |= name in _EXPORTS
        if name in ("detach", "item", "tolist", "__float__"):
            self._reads.cut_graph |= bool(args) and args[0].requires_grad
        return func(*args, **(kwargs or {}))


class _Operations(TorchDispatchMode):
    def __init__(self, reads: ValueReads) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._reads = reads

    def __torch_dispatch__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.ops.aten._local_scalar_dense.default and args[0].is_floating_point():
            self._reads.exported = True
        elif func is torch.ops.aten.index.Tensor:
            self._reads.branched |= any(i is not None and i.dtype in (torch.bool, torch.uint8) for i in args[1])
        elif {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & {*func.tags}:
            self._reads.branched = True
        try:
            return func(*args, **kwargs)
        except Exception:
            self._reads.branched |= _accepts_other_values(func, args, kwargs)
            raise


def _accepts_other_values(func: Any, args: Any, kwargs: Any) -> bool:
    """Return whether an operation succeeds if its tensors hold zeros, or ones."""
    if not any(isinstance(leaf, Tensor) for leaf in tree_leaves((args, kwargs))):
        return False
    for fill in (torch.zeros_like, torch.ones_like):
        with suppress(Exception):
            filled_args, filled_kwargs = tree_map_only(Tensor, fill, (args, kwargs))
            func(*filled_args, **filled_kwargs)
            return True
    return False
