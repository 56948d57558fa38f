"""Pack the clipped sums into flat buckets, each with its own noise stream, and divide a bucket among replicas."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

BUCKET_VALUES = 1 << 22


@dataclass(frozen=True, slots=True)
class Partition:
    """The part of the noise that a process adds. By default, that is all of it.

    Attributes:
        num_parts: Number of processes that hold terms of the same sums. Each noises one part of every bucket.
        shard: Stream index of this process. Processes share an index only if they noise copies of the same values.
        split: The tensors that tensor parallelism shards.
        split_shard: Stream index of this process for those tensors.
    """

    num_parts: int = 1
    shard: int = 0
    split: Collection[str] = ()
    split_shard: int = 0

    def reduce_scatter(self, bucket: Tensor) -> Tensor:
        """Return this process's part of the sum of all processes' buckets."""
        return bucket

    def all_gather(self, part: Tensor) -> Tensor:
        """Return the concatenation of all processes' parts."""
        return part


@dataclass(frozen=True, slots=True)
class Bucket:
    """Ranges of flattened tensors that are noised together.

    Attributes:
        name: Label of the noise stream, which differs between the buckets of a step.
        shard: Index of the noise stream.
        ranges: The name of each tensor, and a slice of its values.
        part_size: Number of values that one process noises.
        padding: Number of zeros that make the parts equal.
    """

    name: str
    shard: int
    ranges: tuple[tuple[str, slice], ...]
    part_size: int
    padding: int

    def pack(self, sums: Mapping[str, Tensor]) -> Tensor:
        """Return the bucket's values. The sums must be contiguous."""
        views = self._views(sums)
        if self.padding:
            views.append(views[0].new_zeros(self.padding))
        return views[0] if len(views) == 1 else torch.cat(views)

    def unpack(self, values: Tensor, sums: Mapping[str, Tensor]) -> None:
        """Overwrite the bucket's ranges of ``sums``."""
        views = self._views(sums)
        torch._foreach_copy_(
            views, values[: len(values) - self.padding].split_with_sizes([len(view) for view in views])
        )

    def _views(self, sums: Mapping[str, Tensor]) -> list[Tensor]:
        return [sums[name].view(-1)[values] for name, values in self.ranges]


def plan_buckets(tensors: Mapping[str, Tensor], partition: Partition) -> list[Bucket]:
    """Assign each value of the tensors to exactly one bucket."""
    groups: dict[tuple[torch.dtype, bool], dict[str, int]] = defaultdict(dict)
    for name, tensor in tensors.items():
        groups[tensor.dtype, name in partition.split][name] = tensor.numel()
    parts, buckets = partition.num_parts, []
    capacity = BUCKET_VALUES // parts * parts
    for (dtype, is_split), sizes in groups.items():
        shard = partition.split_shard if is_split else partition.shard
        for number, ranges in enumerate(_fill(sizes, capacity)):
            size = sum(values.stop - values.start for _, values in ranges)
            name = f"{dtype}/{'split' if is_split else 'whole'}/{number}"
            buckets.append(Bucket(name, shard, tuple(ranges), -(-size // parts), -size % parts))
    return buckets


def _fill(sizes: Mapping[str, int], capacity: int) -> Iterator[list[tuple[str, slice]]]:
    """Yield lists of consecutive ranges. All but the last have ``capacity`` values."""
    ranges: list[tuple[str, slice]] = []
    free = capacity
    for name, size in sizes.items():
        start = 0
        while start < size:
            stop = min(size, start + free)
            ranges.append((name, slice(start, stop)))
            free, start = free - (stop - start), stop
            if not free:
                yield ranges
                ranges, free = [], capacity
    if ranges:
        yield ranges
