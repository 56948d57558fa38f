"""Who holds what of the model, checked against the federation's layout, and full tensors out of it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ....errors import FoedusError, LayoutMismatch
from ....layout import Layout, Role, TensorSpec
from ..collective_errors import raise_on_all_ranks
from .shards import LocalShard, NamedTensor, Region, iter_named_tensors, to_shard

MUTABLE_ROLES = (Role.TRAINABLE, Role.BUFFER, Role.COUNTER)


@dataclass(frozen=True, slots=True, eq=False)
class ShardMap:
    """Every rank's boxes of the tensors of a layout.

    Attributes:
        layout: what the federation knows of the model.
        pieces: what this rank holds, by name; of a tied weight perhaps several.
        boxes: what every rank holds, in order of rank.
    """

    layout: Layout
    shards: Mapping[str, tuple[LocalShard, ...]]
    regions: tuple[Mapping[str, tuple[Region, ...]], ...]

    def cover(self, tensor: TensorSpec) -> list[tuple[int, Region]]:
        """The fewest boxes, each with the lowest rank that holds it, that together are the whole tensor.

        Raises:
            LayoutMismatch: nobody holds the tensor, or what is held has gaps.
        """
        first: dict[Region, int] = {}
        for rank, boxes in enumerate(self.regions):
            for box in boxes.get(tensor.name, ()):
                first.setdefault(box, rank)
        if not first:
            raise LayoutMismatch(
                f"no rank holds tensor {tensor.name!r} of the task's model",
                hint="the way the model was spread over the ranks has lost or renamed it",
            )
        whole = [(rank, box) for box, rank in first.items() if box.sizes == tensor.shape]
        found = whole[:1] or [(rank, box) for box, rank in first.items() if box.size]
        if sum(box.size for _, box in found) != tensor.size:
            raise LayoutMismatch(f"the ranks hold boxes of tensor {tensor.name!r} that do not make up the whole of it")
        return found


def build_shard_map(parts: Sequence[nn.Module], layout: Layout, aliases: Mapping[str, str] | None = None) -> ShardMap:
    """Ask every rank what its parts hold, and compare it with the layout. A collective.

    The layout is the task's own, taken from the model before it was spread: a model's own list of names is no
    witness, since torch's gather loses pipeline stages and DDP over tensor parallelism drops names after the first
    step, both silently.

    Raises:
        LayoutMismatch: on every rank: a tensor is missing, unknown, or has another shape, dtype or role.
        ConfigError: on every rank: a tensor holds what its placements do not say.
    """
    wanted = {tensor.name: tensor for tensor in layout.tensors}
    pieces: dict[str, tuple[LocalShard, ...]] = {}
    error: FoedusError | None = None
    try:
        for own in iter_named_tensors(parts, aliases or {}):
            if own.persistent:
                piece = _checked(own, wanted.get(own.name))
                pieces[own.name] = (*pieces.get(own.name, ()), piece)
    except FoedusError as wrong:
        error = wrong
    raise_on_all_ranks(error)
    mine = {name: tuple(piece.region for piece in found) for name, found in pieces.items()}
    boxes: list[Mapping[str, tuple[Region, ...]]] = [{}] * dist.get_world_size()
    dist.all_gather_object(boxes, mine)
    holdings = ShardMap(layout, pieces, tuple(boxes))
    for tensor in layout.tensors:
        holdings.cover(tensor)  # the same answer on every rank
    return holdings


def gather_tensors(holdings: ShardMap) -> Iterator[tuple[TensorSpec, Tensor]]:
    """Each tensor that training may have moved, whole, on the CPU, in the layout's order; frozen ones stay.

    Yields on rank 0 alone, one tensor at a time, in its own dtype; it must not be kept or changed, as it may be the
    live one. A collective: every rank must exhaust the iterator.
    """
    rank = dist.get_rank()
    moving = [tensor for tensor in holdings.layout.tensors if tensor.role in MUTABLE_ROLES]
    # One buffer for all: gloo lets go of what it has received some time later.
    buffer = torch.empty(0, dtype=torch.uint8)
    for tensor in moving:
        sources = holdings.cover(tensor)
        if rank == 0 and _is_whole_here(tensor, sources):
            yield tensor, _own(holdings, tensor, sources[0][1])
        elif rank == 0:
            if not buffer.numel():
                buffer = torch.empty(max(_dtype(one).itemsize * one.size for one in moving), dtype=torch.uint8)
            content = buffer[: _dtype(tensor).itemsize * tensor.size]
            full = content.view(_dtype(tensor)).reshape(tensor.shape)
            _assemble(full, holdings, tensor, sources)
            yield tensor, full
        for source, box in sources:
            if rank == source != 0:
                dist.send(as_bytes(_own(holdings, tensor, box)), dst=0)


def as_bytes(value: Tensor) -> Tensor:
    """A contiguous CPU tensor as flat bytes, shared: any dtype can then cross any backend."""
    return value.reshape(-1).view(torch.uint8)


def _dtype(tensor: TensorSpec) -> torch.dtype:
    return cast("torch.dtype", getattr(torch, tensor.dtype))


def _is_whole_here(tensor: TensorSpec, sources: list[tuple[int, Region]]) -> bool:
    return len(sources) == 1 and sources[0][0] == 0 and sources[0][1].sizes == tensor.shape


def _assemble(full: Tensor, holdings: ShardMap, tensor: TensorSpec, sources: list[tuple[int, Region]]) -> None:
    for source, box in sources:
        place = full[box.slices]
        if source == 0:
            place.copy_(_own(holdings, tensor, box))
            continue
        arrived = place if place.is_contiguous() else torch.empty_like(place, memory_format=torch.contiguous_format)
        dist.recv(as_bytes(arrived), src=source)
        if arrived is not place:
            place.copy_(arrived)


def _own(holdings: ShardMap, tensor: TensorSpec, box: Region) -> Tensor:
    piece = next(piece for piece in holdings.shards[tensor.name] if piece.region == box)
    return piece.tensor.cpu().contiguous()


def _checked(own: NamedTensor, wanted: TensorSpec | None) -> LocalShard:
    if wanted is None:
        raise LayoutMismatch(
            f"the spread model has a tensor {own.name!r} that the task's model has not",
            hint="parts must keep the names of the whole model",
        )
    piece = to_shard(own.name, own.value)
    found = TensorSpec(own.name, piece.shape, str(piece.tensor.dtype).removeprefix("torch."), own.role)
    if found != wanted:
        raise LayoutMismatch(
            f"tensor {own.name!r} is {found.role} {found.dtype}{list(found.shape)} where the model is spread, "
            f"{wanted.role} {wanted.dtype}{list(wanted.shape)} in the task's model"
        )
    return piece
