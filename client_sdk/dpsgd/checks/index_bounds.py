"""Raise on an index that is out of range before a GPU sees it.

A CUDA kernel reports one with a device-side assertion, after which the process cannot use the GPU again. Synthetic
labels and tokens need not be in range.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

_ALONG_DIMENSION = frozenset(
    {"gather", "scatter", "scatter_add", "scatter_reduce", "index_select", "index_add", "index_copy", "index_fill"}
)


def check_indices(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context in which the device's operations reject the values that a CPU would."""
    if device.type == "cpu":
        return nullcontext()
    return BoundsCheck()  # type: ignore[no-untyped-call]


class BoundsCheck(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Checks the arguments of lookups and losses on the host."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind.__torch_dispatch__ is not Tensor.__torch_dispatch__ for kind in types):
            return NotImplemented  # a DTensor comes back as operations on its local shard
        name = func.overloadpacket.__name__.strip("_")
        for values, low, high in _list_bounds(name, args):
            if not ((values >= low) & (values <= high)).all():
                raise IndexError(f"an argument of {name} is out of range")
        return func(*args, **(kwargs or {}))


def _list_bounds(name: str, args: Sequence[Any]) -> Iterator[tuple[Tensor, int, int]]:
    """Yield an operation's restricted arguments, each with its lowest and highest valid value."""
    if name in ("embedding", "embedding_renorm", "embedding_bag", "embedding_bag_forward_only"):
        yield args[1], 0, len(args[0]) - 1
    elif name in ("nll_loss_forward", "nll_loss2d_forward"):
        scores, targets, _, _, ignored = args
        yield targets[targets != ignored], 0, scores.shape[min(1, scores.dim() - 1)] - 1
    elif name in _ALONG_DIMENSION and args[0].dim():
        yield args[2], 0, args[0].shape[args[1]] - 1
    elif name in ("index", "index_put", "index_put_impl"):
        sizes = list(args[0].shape)
        for index in args[1]:
            if index is not None and index.dtype in (torch.bool, torch.uint8):
                del sizes[: index.dim()]
                continue
            size = sizes.pop(0)
            if index is not None:
                yield index, -size, size - 1
    elif name == "binary_cross_entropy":
        yield args[0], 0, 1
        yield args[1], 0, 1
    elif name == "assert_async":
        yield args[0].bool(), 1, 1
