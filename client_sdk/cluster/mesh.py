"""Which rank has which place in a layout: one device mesh with named axes, the fastest links innermost.

The axes from outermost to innermost: ``rep`` (replicas that hold all weights), ``shard`` (replicas that share them),
``pp`` (pipeline stages), ``tp`` (parts of every layer). A layout's ``dp`` is ``rep`` or ``shard``, and the other is 1.
Neighbours on ``tp`` have adjacent ranks, so that what talks most sits in one machine.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch.distributed as dist
from torch.distributed import ProcessGroup
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from ...errors import ConfigError
from ..cluster_settings import ParallelLayout

AXES = ("rep", "shard", "pp", "tp")


@dataclass(frozen=True, slots=True)
class Mesh:
    """A layout laid over the ranks of the default process group, seen from this rank."""

    layout: ParallelLayout
    devices: DeviceMesh

    def axis(self, name: str) -> DeviceMesh:
        """The ranks that differ from this one on one axis only."""
        return self.devices[name]

    def group(self, name: str) -> ProcessGroup:
        """Their process group."""
        return self.devices.get_group(name)

    def rank(self, name: str) -> int:
        """This rank's place on an axis, from 0."""
        return int(self.devices.get_local_rank(name))

    @property
    def dp_axis(self) -> str:
        """The axis on which replicas differ."""
        return "shard" if self.layout.shard else "rep"

    @property
    def dp_rank(self) -> int:
        """Which replica this rank is part of."""
        return self.rank(self.dp_axis)

    @property
    def dp_group(self) -> ProcessGroup:
        """This rank's counterparts in all replicas."""
        return self.group(self.dp_axis)


def make_mesh(layout: ParallelLayout, device_type: str) -> Mesh:
    """Lay ``layout`` over the ranks of the default process group; every rank calls it.

    Raises:
        ConfigError: there are more or fewer ranks than the layout takes.
    """
    if dist.get_world_size() != layout.num_ranks:
        raise ConfigError(
            f"dp {layout.dp} x tp {layout.tp} x pp {layout.pp} takes {layout.num_ranks} processes, "
            f"but {dist.get_world_size()} were started"
        )
    rep, shard = (1, layout.dp) if layout.shard else (layout.dp, 1)
    return Mesh(layout, init_device_mesh(device_type, (rep, shard, layout.pp, layout.tp), mesh_dim_names=AXES))
