"""Stage training state in host memory, so that training can continue during a save."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor

from .shards import LocalShard
from .train_state import ShardDict


class Snapshot:
    """Staging buffers that are reused between saves, because allocation takes longer than copying."""

    def __init__(self) -> None:
        self._buffers: dict[str, Tensor] = {}

    def take(self, live: Mapping[str, LocalShard]) -> ShardDict:
        """Copy the shards to the CPU. The copies stay valid until the next call."""
        taken = {key: replace(shard, tensor=self._copy(key, shard.tensor)) for key, shard in live.items()}
        self._buffers = {key: shard.tensor for key, shard in taken.items()}
        if any(shard.tensor.is_cuda for shard in live.values()):
            torch.cuda.synchronize()  # copies to pinned memory are asynchronous
        return taken

    def _copy(self, key: str, value: Tensor) -> Tensor:
        buffer = self._buffers.get(key)
        if buffer is None or buffer.shape != value.shape or buffer.dtype != value.dtype:
            buffer = torch.empty(value.shape, dtype=value.dtype, pin_memory=value.is_cuda)
        return buffer.copy_(value, non_blocking=True)
