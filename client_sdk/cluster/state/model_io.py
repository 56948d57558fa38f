"""The hand-over: from one model file into every rank's shards, and from the shards into one file.

Rank 0 alone touches files. Both ways go through one tensor at a time, so that no rank ever holds a second model.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import BinaryIO

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from ....core.files import atomic_write, read_exactly
from ....errors import FoedusError
from ....layout import Role, TensorSpec
from ....modelfile import ModelFile, header, stored_bytes, stored_dtype
from ...training.conversion import HALF, export_values
from ..collective_errors import raise_on_all_ranks
from .result_file import drop_frozen
from .shard_map import ShardMap, as_bytes, gather_tensors

BLOCK = 1 << 20


@torch.no_grad()
def load_into_shards(holdings: ShardMap, received: ModelFile | None) -> None:
    """Copy a model file into every shard in place, each in its own dtype. A collective.

    ``received`` is read on rank 0; the others may pass None. Buffers that are in no state dict stay as they were
    built. After an error some tensors are the file's and some are not: the model is then of no use.

    Raises:
        LayoutMismatch: on every rank: the file is not a model of this task.
        StoreError: on every rank: it could not be read.
    """
    error: FoedusError | None = None
    try:
        if received is not None:
            received.layout.require(holdings.layout, "the task at this site")
    except FoedusError as wrong:
        error = wrong
    raise_on_all_ranks(error)
    offsets = received.offsets() if received is not None else {}
    # One buffer for all: gloo lets go of what it has sent some time later.
    buffer = torch.empty(max(stored_bytes(tensor) for tensor in holdings.layout.tensors), dtype=torch.uint8)
    for tensor in holdings.layout.tensors:
        if not tensor.size:
            continue
        content = buffer[: stored_bytes(tensor)]
        if received is not None and error is None:
            try:
                read_exactly(received.path, offsets[tensor.name], content.numpy().data)
            except FoedusError as wrong:
                error = wrong  # the others are already waiting for this tensor and all that follow
        dist.broadcast(content, src=0)
        full = content.view(getattr(torch, stored_dtype(tensor))).reshape(tensor.shape)
        for piece in holdings.shards.get(tensor.name, ()):
            piece.tensor.copy_(full[piece.region.slices])
    raise_on_all_ranks(error)


@torch.no_grad()
def write_trained(path: Path, holdings: ShardMap, received: ModelFile | None) -> None:
    """Write what training has moved as a model file, whole or not at all. A collective.

    ``path`` and ``received``, the model that training started from, are used on rank 0. The file holds trainable
    tensors, buffers and counters, not the frozen tensors: ``trained.read_trained`` puts them beside. Trainable
    float16 and bfloat16 come back as ``torch_module.model_of_module`` says: received + (trained - rounded received).

    Raises:
        InvalidUpdate: on every rank: a trainable value or a buffer is not finite.
        StoreError: on every rank: the file could not be written, or ``received`` not read.
    """
    error: FoedusError | None = None
    tensors = gather_tensors(holdings)
    if dist.get_rank() == 0:
        try:
            with atomic_write(path) as file:
                file.write(header(drop_frozen(holdings.layout)))
                _write(file, tensors, received)
        except FoedusError as wrong:
            error = wrong
    for _ in tensors:
        pass  # the other ranks' part; and on rank 0, after an error, what they go on sending
    raise_on_all_ranks(error)


def _write(file: BinaryIO, tensors: Iterable[tuple[TensorSpec, Tensor]], received: ModelFile | None) -> None:
    offsets = received.offsets() if received is not None else {}
    for tensor, value in tensors:
        flat = value.reshape(-1)
        for start in range(0, tensor.size, BLOCK):
            block = flat[start : start + BLOCK]
            if tensor.role is Role.COUNTER:
                file.write(as_bytes(block.to(torch.int64)).numpy().data)
                continue
            before = None
            if received is not None and tensor.role is Role.TRAINABLE and value.dtype in HALF:
                before = np.empty(len(block), np.float32)
                read_exactly(received.path, offsets[tensor.name] + 4 * start, before.data.cast("B"))
            file.write(export_values(tensor.name, block, before).data.cast("B"))
