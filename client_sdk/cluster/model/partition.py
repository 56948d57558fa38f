"""Cutting a sequence of blocks into pipeline stages; needs no torch."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from ....errors import ConfigError


def balance_stages(costs: Sequence[float], num_stages: int) -> tuple[range, ...]:
    """Contiguous, non-empty ranges of blocks, such that the largest sum of costs is as small as can be.

    Exact: a bound is bisected until no number lies between the smallest that works and the largest that does not
    (Pinar and Aykanat 2004, parametric search). Between equals, earlier stages get more.

    Raises:
        ConfigError: there are fewer blocks than stages.
    """
    if not 1 <= num_stages <= len(costs):
        raise ConfigError(
            f"{len(costs)} blocks cannot be cut into {num_stages} pipeline stages",
            hint="give fewer stages, or name more and smaller blocks",
        )
    sums = list(accumulate(costs, initial=0.0))
    low, best = 0.0, _filled(sums, num_stages, sums[-1])
    high = _largest(sums, best)
    while low < (bound := low + (high - low) / 2) < high:
        stages = _filled(sums, num_stages, bound)
        found = _largest(sums, stages)
        if found <= bound:
            best, high = stages, found
        else:
            low = bound
    return best


def _filled(sums: Sequence[float], num_stages: int, bound: float) -> tuple[range, ...]:
    """Stages filled from the left up to ``bound``, each with a block at least; what is too much is in the last."""
    stages: list[range] = []
    start = 0
    for later in range(num_stages - 1, -1, -1):
        end, last = start + 1, len(sums) - 1 - later
        # By differences, as stages are compared: a bound that is met must not fail by a sum rounded the other way.
        while end < last and (not later or sums[end + 1] - sums[start] <= bound):
            end += 1
        stages.append(range(start, end))
        start = end
    return tuple(stages)


def _largest(sums: Sequence[float], stages: Sequence[range]) -> float:
    return max(sums[stage.stop] - sums[stage.start] for stage in stages)
