"""How long something takes on one rank alone, and on all at once. Every rank calls these."""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf
from typing import TypeVar

import torch
import torch.distributed as dist

from ..monitor.breakdown import host_barrier

REPEATS = 3

T = TypeVar("T")
Timer = Callable[[Callable[[], object]], float]


def time_on_rank_0(action: Callable[[], object]) -> float:
    """Seconds of an action that rank 0 does while the others wait: the least of a few. The same on every rank.

    Infinite if memory does not suffice for it.
    """
    return _slowest(_least(action, REPEATS) if dist.get_rank() == 0 else 0.0)


def time_on_all_ranks(action: Callable[[], object]) -> float:
    """As ``alone``, of an action that all ranks do at the same time, on the slowest rank."""
    least = inf
    for _ in range(REPEATS):
        host_barrier()
        least = min(least, _least(action, 1))
    return _slowest(least)


def run_unless_oom(action: Callable[[], T]) -> T | None:
    """What an action gives that every rank does at the same time; None on all if memory does not suffice on one."""
    got = _attempt(action)
    return None if _slowest(inf if got is None else 0.0) else got


def _least(action: Callable[[], object], times: int) -> float:
    found = inf
    for _ in range(times):
        began = time.perf_counter()
        if _attempt(lambda: (action(),)) is None:  # whatever it gives
            return inf
        found = min(found, time.perf_counter() - began)
    return found


def _attempt(action: Callable[[], T]) -> T | None:
    """What it gives; None if memory does not suffice."""
    try:
        return action()
    except (torch.OutOfMemoryError, MemoryError):
        return None
    except RuntimeError as error:
        if "can't allocate memory" in str(error):  # as torch says it on a CPU
            return None
        raise


def _slowest(seconds: float) -> float:
    found = torch.tensor(seconds, dtype=torch.float64)
    dist.all_reduce(found, op=dist.ReduceOp.MAX)
    return float(found)
