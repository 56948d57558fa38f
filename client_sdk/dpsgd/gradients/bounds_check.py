"""Keep values that are out of range from a GPU's kernels, and raise as a CPU does.

A CUDA kernel reports such a value with a device-side assertion, after which the process cannot use the GPU again. One
bad label or token would so fail a round that has been charged, and tell the server that the record exists.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterator, Sequence
from functools import partial, reduce
from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensor
from torch.utils._python_dispatch import TorchDispatchMode, _pop_mode, _push_mode

from .provenance import list_tensors

_COMPOSITE = torch._C.DispatchKey.CompositeImplicitAutograd
_KERNEL_KEYS = torch._C._dispatch_keyset_full_after(torch._C.DispatchKey.Python)
_ALONG_DIMENSION = frozenset(
    {"gather", "scatter", "scatter_add", "scatter_reduce", "index_select", "index_add", "index_copy", "index_reduce"}
)
RESTRICTED = _ALONG_DIMENSION | frozenset(
    """
    embedding embedding_renorm embedding_bag embedding_bag_forward_only nll_loss_forward nll_loss2d_forward
    nll_loss_backward nll_loss2d_backward multi_margin_loss multilabel_margin_loss_forward index_fill index index_put
    index_put_impl take put max_unpool2d max_unpool3d masked_scatter binary_cross_entropy bernoulli multinomial
    assert_async div floor_divide remainder fmod multi_margin_loss_backward multilabel_margin_loss_backward
    """.split()  # noqa: SIM905
)


class OutOfRange(IndexError):
    """A block has run to its end, but with valid values in place of invalid ones."""


class BoundsCheck(TorchDispatchMode):
    """Gives kernels valid values in place of invalid ones. It waits for the device only once, on leaving the block."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._replaced: dict[torch.device, list[tuple[str, Tensor]]] = {}  # operations, each with a flag

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if FakeTensor in types:  # with which a DTensor finds the shape of a result
            return func(*args, **(kwargs or {}))
        if any(kind.__torch_dispatch__ is not Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented  # a DTensor comes back as operations on its local shard
        if (kernel := _find_composite_kernel(func, list_tensors([*args, *(kwargs or {}).values()]))) is not None:
            _push_mode(self)
            try:
                return kernel(*args, **(kwargs or {}))
            finally:
                _pop_mode()
        name = func.overloadpacket.__name__.strip("_") if func.namespace == "aten" else ""

        def substitute(values: Tensor | None, valid: Tensor | None) -> Tensor | None:
            if values is not None and valid is not None and valid is not values:
                self._replaced.setdefault(values.device, []).append((name, (valid != values).any()))
            return valid

        given, args = args, list(args)
        for place, valid in list_valid_arguments(name, given, kwargs or {}):
            if isinstance(valid, list):
                args[place] = list(map(substitute, given[place], valid))
            else:
                args[place] = substitute(given[place], valid)
        return func(*args, **(kwargs or {}))

    def __exit__(self, kind: Any, error: Any, traceback: Any) -> None:
        super().__exit__(kind, error, traceback)  # type: ignore[no-untyped-call]
        if kind is not None:
            return
        with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():  # this read is not the task's
            for operations in self._replaced.values():
                names, flags = zip(*operations, strict=True)
                if (stacked := torch.stack(flags)).any():
                    raise OutOfRange(f"an argument of {names[int(stacked.int().argmax())]} is out of range")


def _find_composite_kernel(func: Any, tensors: Sequence[Tensor]) -> Callable[..., Any] | None:
    """Return the kernel of an operator that may call others, which a mode would not see.

    Autograd usually decomposes PyTorch's composite operators, but not under ``inference_mode`` or in a custom operator.
    """
    if not tensors or func.namespace in ("prim", "c10d", "_c10d_functional"):
        return None
    if func.namespace == "aten" and not func.has_kernel_for_dispatch_key(_COMPOSITE):
        return None
    return partial(func.redispatch, reduce(operator.or_, map(torch._C._dispatch_keys, tensors)) & _KERNEL_KEYS)


def list_valid_arguments(name: str, args: Sequence[Any], kwargs: Any) -> Iterator[tuple[int, Any]]:
    """Yield the places of an operation's restricted arguments, each with a copy that is equal if they are valid."""
    if name in ("embedding", "embedding_renorm"):
        yield 1, _clamp(args[1], len(args[0]))
    elif name in ("embedding_bag", "embedding_bag_forward_only"):
        yield 1, _clamp(args[1], len(args[0]))
        yield 2, _clamp(args[2], len(args[1]) + 1).cummax(0).values
    elif name.startswith("nll_loss") and name in RESTRICTED:
        first = int("backward" in name)
        scores, targets, _, _, ignored = args[first : first + 5]
        yield first + 1, targets.where(targets == ignored, _clamp(targets, scores.shape[min(1, scores.dim() - 1)]))
    elif "_margin_loss" in name and name in RESTRICTED:
        first = int("backward" in name)
        yield first + 1, _clamp(args[first + 1], math.prod(args[first].shape[-1:]), -int("multilabel" in name))
    elif name in _ALONG_DIMENSION or name == "index_fill":
        size = args[0].shape[args[1]] if args[0].dim() else 1
        yield 2, _clamp(args[2], size, -size if name == "index_fill" else 0)
    elif name in ("index", "index_put", "index_put_impl"):
        yield 1, list(_clamp_indices(args[1], list(args[0].shape)))
    elif name in ("take", "put"):
        yield 1, _clamp(args[1], args[0].numel(), -args[0].numel())
    elif name in ("max_unpool2d", "max_unpool3d"):
        yield 1, _clamp(args[1], math.prod(args[2]))
    elif name == "masked_scatter":
        yield 1, args[1] & (torch.broadcast_tensors(args[0], args[1])[1].sum() <= args[2].numel())  # type: ignore[no-untyped-call]
    elif name in ("binary_cross_entropy", "bernoulli"):  # bernoulli(p), or else tensor.bernoulli_(p)
        for place in (0, 1) if name != "bernoulli" else (len(args) - 1,):
            if isinstance(args[place], Tensor):
                yield place, args[place].nan_to_num(0.5).clamp(0, 1)
    elif name == "multinomial":
        weights = args[0].nan_to_num(1.0, 1.0).clamp(min=0)
        yield 0, weights.where(weights.sum(-1, keepdim=True) > 0, 1)
    elif name in ("div", "floor_divide", "remainder", "fmod") and _divides_integers(name, args, kwargs):
        yield 1, args[1].masked_fill(args[1] == 0, 1)
    elif name == "assert_async":
        yield 0, args[0].masked_fill(args[0] == 0, 1)


def _divides_integers(name: str, args: Sequence[Any], kwargs: Any) -> bool:
    if not isinstance(args[1], Tensor) or (name == "div" and not kwargs.get("rounding_mode")):
        return False
    dtype = torch.result_type(args[0], args[1])
    return not (dtype.is_floating_point or dtype.is_complex)


def _clamp_indices(indices: Sequence[Tensor | None], sizes: list[int]) -> Iterator[Tensor | None]:
    for index in indices:
        if index is not None and index.dtype in (torch.bool, torch.uint8):
            del sizes[: index.dim()]
            yield index
        else:
            size = sizes.pop(0)
            yield index if index is None else _clamp(index, size, -size)


def _clamp(indices: Tensor, size: int, lowest: int = 0) -> Tensor:
    if not size and indices.numel():
        raise IndexError("an index into an empty dimension is out of range")
    return indices.clamp(lowest, min(size - 1, torch.iinfo(indices.dtype).max))
