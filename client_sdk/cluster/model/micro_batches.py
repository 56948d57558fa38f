"""A step as a list of micro-batches, and which replica does which of them; needs no torch.

How a step is cut depends on the micro-batch size alone, so that every layout sums the same numbers.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from ...cluster_settings import MULTI_STAGE_SCHEDULES, ClusterSettings, ParallelLayout


@dataclass(frozen=True, slots=True)
class MicroBatch:
    """Consecutive examples of a step that go through the model at once.

    Attributes:
        number: which of the step's micro-batches, from 0.
        first: place in the step's batch of the first example.
        size: how many examples.
        weight: its part of the step's examples, by which its mean loss counts; 0 for one that is only gone through
            because the other replicas still work on theirs.
    """

    number: int
    first: int
    size: int
    weight: float


def micro_batch_size(settings: ClusterSettings, layout: ParallelLayout, batch_size: int) -> int:
    """How many examples go through the model at once.

    What the settings say; else one replica's share of a step, of which a pipeline makes two for each of its stages.
    """
    if settings.micro_batch_size is not None:
        return min(settings.micro_batch_size, batch_size)
    stages = layout.pp * (2 if settings.schedule in MULTI_STAGE_SCHEDULES else 1)
    pieces = layout.dp * (2 * stages if layout.pp > 1 else 1)
    return max(1, -(-batch_size // pieces))


def split_batch(num_examples: int, size: int) -> tuple[MicroBatch, ...]:
    """A step's examples in micro-batches of ``size``; the last may be smaller."""
    return tuple(
        MicroBatch(number, first, min(size, num_examples - first), min(size, num_examples - first) / num_examples)
        for number, first in enumerate(range(0, num_examples, size))
    )


def assign_micro_batches(
    micro_batches: Sequence[MicroBatch], speeds: Sequence[float], replica: int, *, even: bool
) -> tuple[MicroBatch, ...]:
    """Which of a step's micro-batches a replica goes through, in order; at least one, if only one without weight.

    With ``even``, where replicas share their weights and so have to call the model together, all go through as many
    of each size: those that have fewer of their own go through others without weight.
    """
    ranges = apportion(len(micro_batches), speeds)
    own = [micro_batches[number] for number in ranges[replica]]
    if not even:
        return tuple(own) or (replace(micro_batches[0], weight=0.0),)
    size = micro_batches[0].size
    full = [micro for micro in own if micro.size == size]
    most = max(sum(micro_batches[number].size == size for number in numbers) for numbers in ranges)
    idle = replace(micro_batches[0], weight=0.0)
    small = [micro if micro in own else replace(micro, weight=0.0) for micro in micro_batches if micro.size != size]
    return (*full, *[idle] * (most - len(full)), *small)


def apportion(count: int, speeds: Sequence[float]) -> tuple[range, ...]:
    """Contiguous ranges of ``count`` micro-batches, one for each replica, in proportion to its speed.

    Largest remainders; between equals, earlier replicas get more. A replica may get none.
    """
    total = sum(speeds)
    exact = [count * speed / total for speed in speeds]
    shares = [int(share) for share in exact]
    # Rounded, so that speeds that differ in the last bit give no other division.
    behind = sorted(range(len(shares)), key=lambda replica: (round(shares[replica] - exact[replica], 9), replica))
    for replica in behind[: count - sum(shares)]:
        shares[replica] += 1
    ends = [sum(shares[: replica + 1]) for replica in range(len(shares))]
    return tuple(range(end - share, end) for end, share in zip(ends, shares, strict=True))
