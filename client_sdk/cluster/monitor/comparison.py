"""What the ranks of a layout measured in one step, compared; needs no torch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields
from statistics import median_low

NOISE_SECONDS = 1e-3  # differences below are noise
MAX_DATA_SHARE = 0.2  # of a step
MAX_WAITING_SHARE = 0.5


@dataclass(frozen=True, slots=True, kw_only=True)
class RankStep:
    """One rank's measured step.

    Attributes:
        own_seconds: of its own work; waiting for others and for data excluded.
        waiting_seconds: for others, with nothing to compute.
        hidden_seconds: of communication behind its own work.
        data_seconds: waiting for examples.
        overhead_seconds: what measuring took.
        memory_bytes: at most, since the start.
        free_bytes: of memory, on this rank's device.
        gpu_share: of the time in which the GPU was busy, 0 to 1; below 0 where it is not known.
    """

    own_seconds: float
    waiting_seconds: float
    hidden_seconds: float
    data_seconds: float
    overhead_seconds: float
    memory_bytes: float
    free_bytes: float
    gpu_share: float = -1.0

    def numbers(self) -> list[float]:
        """To send."""
        return [float(getattr(self, name)) for name in self.names()]

    @staticmethod
    def from_numbers(numbers: Sequence[float]) -> RankStep:
        """As received."""
        return RankStep(**dict(zip(RankStep.names(), numbers, strict=True)))

    @staticmethod
    def names() -> tuple[str, ...]:
        """Of the numbers, in their order."""
        return tuple(field.name for field in fields(RankStep))


def find_stragglers(ranks: Sequence[RankStep], ratio: float) -> tuple[int, ...]:
    """Ranks whose own work takes more than ``ratio`` times the median of all, of two the faster."""
    typical = median_low(rank.own_seconds for rank in ranks)
    limit = max(ratio * typical, typical + NOISE_SECONDS)
    return tuple(number for number, rank in enumerate(ranks) if rank.own_seconds > limit)


def imbalance(ranks: Sequence[RankStep]) -> float:
    """The slowest rank's own time over the mean: 1 where all work alike."""
    mean = sum(rank.own_seconds for rank in ranks) / len(ranks)
    return max(rank.own_seconds for rank in ranks) / mean if mean else 1.0


def waiting_share(ranks: Sequence[RankStep]) -> float:
    """Of the rank that waits least: what it waits for is the links, not another rank."""
    return min(_share(rank.waiting_seconds, rank) for rank in ranks)


def data_share(ranks: Sequence[RankStep]) -> float:
    """Of the rank that waits most for its examples."""
    return max(_share(rank.data_seconds, rank) for rank in ranks)


@dataclass(frozen=True, slots=True)
class Alert:
    """Something that slows the whole layout down: its ``kind``, to tell it from others, and a sentence."""

    kind: str
    text: str


def find_alerts(ranks: Sequence[RankStep], ratio: float) -> tuple[Alert, ...]:
    """What there is to complain about; a rank is a straggler from ``ratio`` times the median of all on."""
    typical = median_low(rank.own_seconds for rank in ranks)
    found = [
        Alert(
            f"straggler {number}",
            f"rank {number} needs {ranks[number].own_seconds:.3g} s of its own a step, the median is {typical:.3g} s",
        )
        for number in find_stragglers(ranks, ratio)
    ]
    if (share := data_share(ranks)) > MAX_DATA_SHARE:
        text = f"{share:.0%} of a step is waiting for examples: load them faster, or keep them in memory"
        found.append(Alert("data", text))
    if (share := waiting_share(ranks)) > MAX_WAITING_SHARE:
        text = f"every rank waits at least {share:.0%} of a step for the links: fewer ranks may be as fast"
        found.append(Alert("links", text))
    return tuple(found)


def _share(part: float, rank: RankStep) -> float:
    whole = rank.own_seconds + rank.waiting_seconds + rank.data_seconds
    return part / whole if whole else 0.0
