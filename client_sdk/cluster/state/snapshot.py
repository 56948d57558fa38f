"""A copy of the state of training in the CPU's memory, so that training can go on while it is written."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import torch
from torch import Tensor

from .shards import LocalShard
from .train_state import ShardDict


class Snapshot:
    """Copies pieces, into the same memory again and again: fresh memory costs more time than the copying."""

    def __init__(self) -> None:
        self._buffers: dict[str, Tensor] = {}

    def take(self, live: Mapping[str, LocalShard]) -> ShardDict:
        """The pieces as they are now, by key. They stay so until the next call."""
        taken = {key: replace(piece, tensor=self._copied(key, piece.tensor)) for key, piece in live.items()}
        self._buffers = {key: piece.tensor for key, piece in taken.items()}
        if any(piece.tensor.is_cuda for piece in live.values()):
            torch.cuda.synchronize()  # copies into pinned memory only start above
        return taken

    def _copied(self, key: str, value: Tensor) -> Tensor:
        buffer = self._buffers.get(key)
        if buffer is None or buffer.shape != value.shape or buffer.dtype != value.dtype:
            buffer = torch.empty(value.shape, dtype=value.dtype, pin_memory=value.is_cuda)
        return buffer.copy_(value, non_blocking=True)
