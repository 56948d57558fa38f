"""What one rank holds of a model: of each tensor a box, whatever way it was divided."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ....errors import ConfigError
from ....layout import Role


@dataclass(frozen=True, slots=True)
class Region:
    """A rectangular region of a tensor: where it starts and how far it reaches along each dimension."""

    offsets: tuple[int, ...]
    sizes: tuple[int, ...]

    @property
    def size(self) -> int:
        """Number of values."""
        return math.prod(self.sizes)

    @property
    def slices(self) -> tuple[slice, ...]:
        """The region as an index into the whole tensor."""
        return tuple(slice(at, at + size) for at, size in zip(self.offsets, self.sizes, strict=True))


@dataclass(frozen=True, slots=True, eq=False)
class LocalShard:
    """This rank's box of one tensor, and the memory that holds it.

    Attributes:
        tensor: the values, on whatever device; the live ones, unless the piece was copied.
        box: where they belong in the whole tensor.
        shape: of the whole tensor.
    """

    tensor: Tensor
    region: Region
    shape: tuple[int, ...]


def to_shard(name: str, value: Tensor) -> LocalShard:
    """The piece behind a plain tensor (all of it) or a DTensor.

    Raises:
        ConfigError: a DTensor holds unreduced sums, or other rows than its placements say.
    """
    value = value.detach()
    shape = tuple(value.shape)
    if not isinstance(value, DTensor):
        return LocalShard(value, Region((0,) * len(shape), shape), shape)
    local = value.to_local()
    box = _box(name, value)
    if tuple(local.shape) != box.sizes:
        raise ConfigError(f"this rank holds {tuple(local.shape)} values of {name!r}, its placements say {box.sizes}")
    return LocalShard(local, box, shape)


def _box(name: str, value: DTensor) -> Region:
    """Divide as ``torch.chunk`` does, one mesh axis after the other.

    Axes divide from left to right, but an axis that FSDP2 laid over tensor parallelism (a strided shard) divides what
    the axes to its right have left.
    """
    offsets, sizes = [0] * value.dim(), list(value.shape)
    coordinate = value.device_mesh.get_coordinate()
    if coordinate is None:
        return Region(tuple(offsets), (0,) * len(sizes))
    plain: list[int] = []
    strided: list[int] = []
    for axis, placement in enumerate(value.placements):
        if placement.is_partial():
            raise ConfigError(f"tensor {name!r} holds unreduced partial sums, which are no value")
        if not placement.is_replicate():
            (strided if hasattr(placement, "split_factor") else plain).append(axis)
    for axis in [*plain, *reversed(strided)]:
        dim = value.placements[axis].dim  # type: ignore[attr-defined]
        chunk = -(-sizes[dim] // value.device_mesh.size(axis))
        start = min(coordinate[axis] * chunk, sizes[dim])
        offsets[dim] += start
        sizes[dim] = min(chunk, sizes[dim] - start)
    return Region(tuple(offsets), tuple(sizes))


@dataclass(frozen=True, slots=True, eq=False)
class NamedTensor:
    """A tensor of a part under its name in the whole model.

    ``persistent`` is False for a buffer that is in no state dict.
    """

    name: str
    value: Tensor
    role: Role
    persistent: bool = True


def iter_named_tensors(parts: Sequence[nn.Module], aliases: Mapping[str, str]) -> Iterator[NamedTensor]:
    """Every parameter and buffer of this rank's parts.

    Tied weights come once for each part; ``aliases`` maps the name under which a part knows one to the name under
    which the whole model does (the last pipeline stage's ``head.weight`` may be ``embed.weight``).
    """
    for part in parts:
        # Taking the state dict also puts sharded weights back in place that FSDP2 had gathered.
        persistent = part.state_dict().keys()
        for name, parameter in part.named_parameters():
            role = Role.TRAINABLE if parameter.requires_grad else Role.FROZEN
            yield NamedTensor(aliases.get(name, name), parameter, role)
        for name, buffer in part.named_buffers():
            role = Role.BUFFER if buffer.is_floating_point() else Role.COUNTER
            yield NamedTensor(aliases.get(name, name), buffer, role, name in persistent)
