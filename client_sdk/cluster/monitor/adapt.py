"""Load balancing from profiled steps. Does not import torch.

Rebalancing never changes a step's examples or micro-batches. It changes only which replica runs them and when gradients
are reduced, and therefore the summation order.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from ...cluster_settings import ParallelLayout
from ..model.micro_batches import apportion
from .comparison import RankStep, waiting_share
from .observe import Advice

MAX_TIME_RATIO = 0.9  # rebalance only below this fraction of the current time; smaller gains are noise
MIN_WAITING_SHARE = 0.3  # defer gradient reduction only if ranks wait for this fraction of a step
MEMORY_HEADROOM = 2.0  # free memory required to keep unsharded gradients, as a multiple of their size


def initial_advice(num_replicas: int) -> Advice:
    """Return an even split of the work across replicas."""
    return Advice(speeds=(1.0,) * num_replicas, once_per_step=False, reason="")


@dataclass(frozen=True, slots=True)
class MeasuredStep:
    """A profiled step: its total number of micro-batches and each rank's measurements."""

    num_micro_batches: int
    ranks: Sequence[RankStep]


def advise(
    steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Advice, gradient_bytes: float
) -> Advice | None:
    """Return a better division of the work, or None if there is none.

    Args:
        steps: Steps profiled under the ``present`` advice. The ranks of one replica are adjacent.
        gradient_bytes: Size of the unsharded gradients that one rank would have to keep.
    """
    return _rebalance(steps, layout, present) or _defer_reduction(steps, layout, present, gradient_bytes)


def _rebalance(steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Advice) -> Advice | None:
    """Assign micro-batches in proportion to replica speed. This does not apply to FSDP, which runs in lockstep."""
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
        f"replicas need {', '.join(f'{cost:.3g}' for cost in costs)} s per micro-batch: "
        f"splitting {num_micro_batches} micro-batches as {_format_counts(after)} instead of {_format_counts(before)}"
    )
    return Advice(speeds=speeds, once_per_step=present.once_per_step, reason=reason)


def _defer_reduction(
    steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Advice, gradient_bytes: float
) -> Advice | None:
    """Make FSDP reduce gradients once per step instead of per micro-batch. Pipelines already do this."""
    several = max(step.num_micro_batches for step in steps) > layout.dp
    if not layout.shard or layout.pp > 1 or present.once_per_step or not several:
        return None
    share = min(waiting_share(step.ranks) for step in steps)
    free = min(rank.free_bytes for step in steps for rank in step.ranks)
    if share < MIN_WAITING_SHARE or free < MEMORY_HEADROOM * gradient_bytes:
        return None
    reason = (
        f"every rank waits at least {share:.0%} of a step for communication, and {free / 1e9:.2g} GB are free: "
        "reducing gradients once per step instead of after every micro-batch"
    )
    return Advice(speeds=present.speeds, once_per_step=True, reason=reason)


def _micro_batch_seconds(steps: Sequence[MeasuredStep], present: Advice, replica: int, num_ranks: int) -> float:
    """Return the time per micro-batch of a replica's slowest rank, or 0 if the replica was idle.

    Taking the minimum over the steps filters out unrelated load on the machine.
    """
    own = slice(replica * num_ranks, (replica + 1) * num_ranks)
    times = [
        max(rank.own_seconds for rank in step.ranks[own]) / count
        for step in steps
        if (count := _shares(step.num_micro_batches, present.speeds)[replica])
    ]
    return min(times, default=0.0)


def _shares(num_micro_batches: int, speeds: Sequence[float]) -> list[int]:
    return [len(share) for share in apportion(num_micro_batches, speeds)]


def _slowest(shares: Sequence[int], costs: Sequence[float]) -> float:
    return max(share * cost for share, cost in zip(shares, costs, strict=True))


def _format_counts(shares: Sequence[int]) -> str:
    return " and ".join(map(str, shares)) if len(shares) == 2 else ", ".join(map(str, shares))
