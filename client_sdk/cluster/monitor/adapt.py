"""What measured steps say about how the ranks had better divide the work; pure, needs no torch.

Whatever is advised, every step has the same examples in the same micro-batches: only who goes through them, and when
gradients travel, changes, and with it the order in which numbers are summed.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...cluster_settings import ParallelLayout
from ..model.micro_batches import apportion
from .comparison import RankStep, waiting_share
from .observe import Advice

MAX_TIME_RATIO = 0.9  # of the present time; less of a gain is noise
MIN_WAITING_SHARE = 0.3  # of a step
MEMORY_HEADROOM = 2.0  # times the gradients must be free, before all of them are kept


def initial_advice(num_replicas: int) -> Advice:
    """How one begins."""
    return Advice(speeds=(1.0,) * num_replicas, once_per_step=False, reason="")


@dataclass(frozen=True, slots=True)
class MeasuredStep:
    """How many micro-batches a step had over all replicas, and what each rank measured, in order."""

    num_micro_batches: int
    ranks: Sequence[RankStep]


def advise(
    steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Advice, gradient_bytes: float
) -> Advice | None:
    """How to divide the work from now on, or None if nothing is gained.

    Args:
        steps: some steps under the ``present`` division.
        layout: over the ranks; those of one replica are neighbours.
        present: how the work is divided now.
        gradient_bytes: of all gradients that one rank can have to keep.
    """
    return _rebalanced(steps, layout, present) or _rarer(steps, layout, present, gradient_bytes)


def _rebalanced(steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Advice) -> Advice | None:
    """Micro-batches in proportion to the speed of each replica.

    Not where replicas share their weights: there all go through as many, to call the model together.
    """
    if layout.dp == 1 or layout.shard:
        return None
    costs = [_micro_batch_seconds(steps, present, replica, layout.tp * layout.pp) for replica in range(layout.dp)]
    if not all(costs):
        return None
    speeds = tuple(min(costs) / cost for cost in costs)
    num_micro_batches = max(step.num_micro_batches for step in steps)
    before, after = (_shares(num_micro_batches, each) for each in (present.speeds, speeds))
    if _slowest(after, costs) > MAX_TIME_RATIO * _slowest(before, costs):
        return None
    reason = (
        f"replicas need {', '.join(f'{cost:.3g}' for cost in costs)} s for a micro-batch: "
        f"of {num_micro_batches} they do {_listed(after)} from now on, no longer {_listed(before)}"
    )
    return Advice(speeds=speeds, once_per_step=present.once_per_step, reason=reason)


def _rarer(
    steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Advice, gradient_bytes: float
) -> Advice | None:
    """Accumulate gradients over a step's micro-batches before they travel, where shards are exchanged after each.

    A pipeline does so anyway.
    """
    several = max(step.num_micro_batches for step in steps) > layout.dp
    if not layout.shard or layout.pp > 1 or present.once_per_step or not several:
        return None
    share = min(waiting_share(step.ranks) for step in steps)
    free = min(rank.free_bytes for step in steps for rank in step.ranks)
    if share < MIN_WAITING_SHARE or free < MEMORY_HEADROOM * gradient_bytes:
        return None
    reason = (
        f"every rank waits at least {share:.0%} of a step for the links, and {free / 1e9:.2g} GB are free: "
        "gradients travel once a step, no longer after every micro-batch"
    )
    return Advice(speeds=present.speeds, once_per_step=True, reason=reason)


def _micro_batch_seconds(steps: Sequence[MeasuredStep], present: Advice, replica: int, num_ranks: int) -> float:
    """Of the slowest rank of a replica, in the best of the steps: what else the machine did is not its speed.

    0 if it had none to do.
    """
    own = slice(replica * num_ranks, (replica + 1) * num_ranks)
    found = [
        max(rank.own_seconds for rank in step.ranks[own]) / count
        for step in steps
        if (count := _shares(step.num_micro_batches, present.speeds)[replica])
    ]
    return min(found, default=0.0)


def _shares(num_micro_batches: int, speeds: Sequence[float]) -> list[int]:
    return [len(share) for share in apportion(num_micro_batches, speeds)]


def _slowest(shares: Sequence[int], costs: Sequence[float]) -> float:
    return max(share * cost for share, cost in zip(shares, costs, strict=True))


def _listed(shares: Sequence[int]) -> str:
    return " and ".join(map(str, shares)) if len(shares) == 2 else ", ".join(map(str, shares))
