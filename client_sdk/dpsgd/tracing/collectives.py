"""The collectives of tensor parallelism, for tensors with a row per slot. Each waits for its result."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

NAMESPACES = frozenset({"_c10d_functional", "_dtensor", "c10d", "fsdp"})
WAITS = frozenset({"wait_tensor", "_wrap_tensor_autograd"})

_functional: Any = torch.ops._c10d_functional


def _all_reduce(rows: Sequence[Tensor], operation: str, group: Any) -> list[Tensor]:
    return [_functional.wait_tensor(_functional.all_reduce(rows[0].contiguous(), operation, group))]


def _all_gather(rows: Sequence[Tensor], num_ranks: int, group: Any) -> list[Tensor]:
    gathered = _functional.wait_tensor(_functional.all_gather_into_tensor(rows[0].contiguous(), num_ranks, group))
    return [torch.cat(gathered.chunk(num_ranks), 1)]


def _reduce_scatter(rows: Sequence[Tensor], operation: str, num_ranks: int, group: Any) -> list[Tensor]:
    by_rank = torch.cat(rows[0].chunk(num_ranks, 1)).contiguous()
    return [_functional.wait_tensor(_functional.reduce_scatter_tensor(by_rank, operation, num_ranks, group))]


COLLECTIVES: dict[str, Callable[..., list[Tensor]]] = {
    "all_reduce": _all_reduce,
    "all_gather_into_tensor": _all_gather,
    "reduce_scatter_tensor": _reduce_scatter,
}
