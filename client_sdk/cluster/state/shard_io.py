"""How ``torch.distributed.checkpoint`` writes and reads pieces: its planners, told of our boxes.

Handing it DTensors would leave the boxes to it: under two-axis sharding of uneven shapes it derives them wrongly
(pytorch#168134).
"""

from __future__ import annotations

from typing import Any, cast

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultLoadPlanner, DefaultSavePlanner
from torch.distributed.checkpoint.metadata import (
    ChunkStorageMetadata,
    Metadata,
    MetadataIndex,
    TensorProperties,
    TensorStorageMetadata,
)
from torch.distributed.checkpoint.planner import (
    LoadPlan,
    ReadItem,
    SavePlan,
    TensorWriteData,
    WriteItem,
    WriteItemType,
)
from torch.distributed.checkpoint.planner_helpers import create_read_items_for_chunk_list
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save
from torch.distributed.checkpoint.storage import StorageReader, StorageWriter

from ....core.files import store_error
from ....errors import StoreError
from .shards import LocalShard
from .train_state import ShardDict, StoredTensor


def write_shards(pieces: ShardDict, writer: StorageWriter, group: dist.ProcessGroup) -> None:
    """Write every rank's pieces, what several ranks hold once, and rank 0 an index. A collective.

    Raises:
        StoreError: on every rank: it failed on one, or what the ranks hold together leaves gaps.
    """
    try:
        save(cast("Any", pieces), storage_writer=writer, planner=_SavePieces(), process_group=group)
    except CheckpointException as failed:
        raise _store_error(failed, "writing a checkpoint") from None


def read_shards(pieces: ShardDict, reader: StorageReader, group: dist.ProcessGroup) -> None:
    """Fill every rank's pieces in place, whatever boxes were written. A collective.

    Raises:
        StoreError: on every rank: it failed on one.
    """
    try:
        load(cast("Any", pieces), storage_reader=reader, planner=_LoadPieces(), process_group=group)
    except CheckpointException as failed:
        raise _store_error(failed, "reading a checkpoint") from None


def list_stored_tensors(index: Metadata) -> dict[str, StoredTensor]:
    """What a checkpoint holds, by key."""
    return {
        key: StoredTensor(tuple(tensor.size), tensor.properties.dtype)
        for key, tensor in index.state_dict_metadata.items()
        if isinstance(tensor, TensorStorageMetadata)
    }


class _SavePieces(DefaultSavePlanner):
    def __init__(self) -> None:
        super().__init__(flatten_state_dict=False, flatten_sharded_tensors=False)

    def create_local_plan(self) -> SavePlan:
        items = [_write_item(key, piece) for key, piece in self.state_dict.items() if _holds_something(piece)]
        self.plan = SavePlan(items)
        return self.plan

    def lookup_object(self, index: MetadataIndex) -> Tensor:
        return cast("Tensor", self.state_dict[index.fqn].tensor)


class _LoadPieces(DefaultLoadPlanner):
    def __init__(self) -> None:
        super().__init__(flatten_state_dict=False, flatten_sharded_tensors=False)

    def set_up_planner(
        self, state_dict: dict[str, Any], metadata: Metadata | None = None, is_coordinator: bool = False
    ) -> None:
        self.state_dict, self.metadata, self.is_coordinator = state_dict, metadata, is_coordinator

    def create_local_plan(self) -> LoadPlan:
        index = cast("Metadata", self.metadata).state_dict_metadata
        items: list[ReadItem] = []
        for key, piece in self.state_dict.items():
            if _holds_something(piece):
                items += create_read_items_for_chunk_list(
                    key, cast("TensorStorageMetadata", index[key]), [_chunk(piece)]
                )
        return LoadPlan(items)

    def lookup_tensor(self, index: MetadataIndex) -> Tensor:
        return cast("Tensor", self.state_dict[index.fqn].tensor)


def _write_item(key: str, piece: LocalShard) -> WriteItem:
    data = TensorWriteData(_chunk(piece), TensorProperties.create_from_tensor(piece.tensor), torch.Size(piece.shape))
    return WriteItem(
        index=MetadataIndex(key, torch.Size(piece.region.offsets)), type=WriteItemType.SHARD, tensor_data=data
    )


def _chunk(piece: LocalShard) -> ChunkStorageMetadata:
    return ChunkStorageMetadata(torch.Size(piece.region.offsets), torch.Size(piece.region.sizes))


def _holds_something(piece: LocalShard) -> bool:
    # Of a tensor without values there is nothing to read, yet it must be known.
    return piece.region.size > 0 or 0 in piece.shape


def _store_error(failed: CheckpointException, doing: str) -> StoreError:
    """What the lowest rank that failed has to say."""
    failure = failed.failures[min(failed.failures)][0]
    if isinstance(failure, OSError):
        return store_error(failure, doing)
    return StoreError(f"{doing}: {type(failure).__name__}: {failure}")
