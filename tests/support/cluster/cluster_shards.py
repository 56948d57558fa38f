"""The place of a rank's shard in the full tensor, computed without PyTorch as a reference for the tests."""

from dataclasses import dataclass

from torch import Tensor
from torch.distributed.tensor import DTensor


@dataclass(frozen=True)
class Region:
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]

    @property
    def slices(self):
        return tuple(slice(at, at + size) for at, size in zip(self.offsets, self.sizes, strict=True))


@dataclass(frozen=True)
class LocalShard:
    tensor: Tensor
    region: Region
    shape: tuple[int, ...]


def to_shard(name, value):
    """Apply ``torch.chunk`` along each mesh axis. A strided shard (FSDP2 over TP) applies after the others."""
    value = value.detach()
    offsets, sizes = [0] * value.dim(), list(value.shape)
    if not isinstance(value, DTensor):
        return LocalShard(value, Region(tuple(offsets), tuple(sizes)), tuple(value.shape))
    sharded = [(axis, one) for axis, one in enumerate(value.placements) if not one.is_replicate()]
    for axis, placement in sorted(sharded, key=lambda pair: hasattr(pair[1], "split_factor")):
        dim = placement.dim
        chunk = -(-sizes[dim] // value.device_mesh.size(axis))
        start = min(value.device_mesh.get_coordinate()[axis] * chunk, sizes[dim])
        offsets[dim] += start
        sizes[dim] = min(chunk, sizes[dim] - start)
    assert list(value.to_local().shape) == sizes, name
    return LocalShard(value.to_local(), Region(tuple(offsets), tuple(sizes)), tuple(value.shape))
