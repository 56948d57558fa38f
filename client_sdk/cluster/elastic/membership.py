"""Which machines train together: a generation lasts from one change among them to the next. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from ....core.configuration import Settings
from ...cluster_settings import ParallelLayout


class Machine(Settings):
    """A machine that takes part: one agent, which starts at most ``processes`` ranks there."""

    id: str
    host: str
    processes: int


class MachineRanks(Settings):
    """How many ranks of a generation run on one machine."""

    machine: str
    ranks: int


class Generation(Settings):
    """The ranks that train together until one is lost or a machine joins.

    Ranks are numbered through ``shares`` in their order; the client's own machine comes first, so rank 0 is always
    beside the client and hands it the result through a local file.
    """

    number: int
    layout: ParallelLayout
    shares: tuple[MachineRanks, ...]

    def find_ranks(self, machine: str) -> range:
        """The global ranks that run on a machine; empty if none do."""
        ends = list(accumulate(share.ranks for share in self.shares))
        for share, end in zip(self.shares, ends, strict=True):
            if share.machine == machine:
                return range(end - share.ranks, end)
        return range(0)

    def find_machine(self, rank: int) -> str:
        """The machine on which a rank runs."""
        return next(share.machine for share in self.shares if rank in self.find_ranks(share.machine))


def min_replicas(layout: ParallelLayout) -> int:
    """How many replicas a layout can shrink to."""
    return 2 if layout.shard else 1


def fit_layout(
    layout: ParallelLayout, machines: Sequence[Machine]
) -> tuple[ParallelLayout, tuple[MachineRanks, ...]] | None:
    """The widest layout that these machines can hold, and how its ranks are spread; None if they hold none.

    ``tp`` and ``pp`` cut the model and stay as they are; ``dp`` shrinks to what the machines allow, never above what
    was asked for. With ``shard`` at least two replicas stay: a single one would have to hold all of the weights, which
    were shared because one device does not. A machine takes a multiple of ``tp`` ranks where enough machines can, so
    that the ranks that exchange the most are beside each other.
    """
    together, least = layout.tp * layout.pp, min_replicas(layout)
    whole = [machine.processes // layout.tp * layout.tp for machine in machines]
    rooms = whole if sum(whole) >= least * together else [machine.processes for machine in machines]
    dp = min(layout.dp, sum(rooms) // together)
    if dp < least:
        return None
    left = dp * together
    shares: list[MachineRanks] = []
    for machine, room in zip(machines, rooms, strict=True):
        if taken := min(room, left):
            shares.append(MachineRanks(machine=machine.id, ranks=taken))
            left -= taken
    return layout.model_copy(update={"dp": dp}), tuple(shares)
