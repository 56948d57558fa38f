"""Cluster membership and the placement of ranks on machines.

A layout gives the data-, tensor- and pipeline-parallel degrees (``dp``, ``tp``, ``pp``); ``shard`` enables FSDP.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from ....core.configuration import Settings
from ...config.cluster import ParallelLayout


class Machine(Settings):
    """A participating machine, whose agent starts at most ``processes`` ranks.

    A slot is a place for one rank: the N-th of the machine's GPUs, if it has any. Ranks avoid ``broken_slots``.
    """

    id: str
    host: str
    processes: int
    broken_slots: tuple[int, ...] = ()


class MachineRanks(Settings):
    """Number of ranks that one machine runs in a generation, and the slots that they avoid."""

    machine: str
    ranks: int
    broken_slots: tuple[int, ...] = ()


class Generation(Settings):
    """A set of ranks that train together until one is lost or a machine joins.

    Ranks are numbered in the order of ``shares``. The client's machine comes first, so rank 0 can always return the
    result through a local file. With ``cluster.sbatch``, all machines share that file instead.
    """

    number: int
    layout: ParallelLayout
    shares: tuple[MachineRanks, ...]

    def find_ranks(self, machine: str) -> range:
        """Return the global ranks on a machine, which may be none."""
        ends = list(accumulate(share.ranks for share in self.shares))
        for share, end in zip(self.shares, ends, strict=True):
            if share.machine == machine:
                return range(end - share.ranks, end)
        return range(0)

    def find_slots(self, machine: str) -> list[int]:
        """Return the slot of each rank on a machine."""
        for share in self.shares:
            if share.machine == machine:
                slots = range(share.ranks + len(share.broken_slots))
                return [slot for slot in slots if slot not in share.broken_slots][: share.ranks]
        return []

    def find_machine(self, rank: int) -> str:
        """Return the ID of the machine that runs a rank."""
        return next(share.machine for share in self.shares if rank in self.find_ranks(share.machine))


def min_replicas(layout: ParallelLayout) -> int:
    """Return the smallest data-parallel degree that a layout can shrink to."""
    return 2 if layout.shard else 1


def fit_layout(
    layout: ParallelLayout, machines: Sequence[Machine]
) -> tuple[ParallelLayout, tuple[MachineRanks, ...]] | None:
    """Return the largest layout that fits the machines and its rank placement, or None if none fits.

    ``tp`` and ``pp`` are fixed; ``dp`` can only shrink. FSDP keeps at least two replicas, because the unsharded weights
    may not fit one device. Where possible, each machine gets a multiple of ``tp`` ranks, so that tensor-parallel
    traffic stays within a machine.
    """
    per_replica, min_dp = layout.tp * layout.pp, min_replicas(layout)
    aligned = [machine.processes // layout.tp * layout.tp for machine in machines]
    capacities = aligned if sum(aligned) >= min_dp * per_replica else [machine.processes for machine in machines]
    dp = min(layout.dp, sum(capacities) // per_replica)
    if dp < min_dp:
        return None
    remaining = dp * per_replica
    shares: list[MachineRanks] = []
    for machine, capacity in zip(machines, capacities, strict=True):
        if taken := min(capacity, remaining):
            shares.append(MachineRanks(machine=machine.id, ranks=taken, broken_slots=machine.broken_slots))
            remaining -= taken
    return layout.model_copy(update={"dp": dp}), tuple(shares)
