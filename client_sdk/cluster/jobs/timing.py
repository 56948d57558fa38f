"""Collective timers. Each returns the same value on every rank, or infinity if the action runs out of memory."""

from __future__ import annotations

import time
from collections.abc import Callable
from math import inf
from typing import TypeVar

import torch
import torch.distributed as dist

from ....core.memory import is_out_of_memory
from ..monitor.breakdown import host_barrier

REPEATS = 3

T = TypeVar("T")
Timer = Callable[[Callable[[], object]], float]


def time_on_rank_0(action: Callable[[], object]) -> float:
    """Return the best of ``REPEATS`` times in seconds on rank 0, while the other ranks are idle."""
    return _all_reduce_max(_best_time(action, REPEATS) if dist.get_rank() == 0 else 0.0)


def time_on_all_ranks(action: Callable[[], object]) -> float:
    """Run the action on all ranks at once and return the slowest rank's best time in seconds."""
    best = inf
    for _ in range(REPEATS):
        host_barrier()
        best = min(best, _best_time(action, 1))
    return _all_reduce_max(best)


def run_unless_oom(action: Callable[[], T]) -> T | None:
    """Run the action on every rank and return its result, or None on all ranks if any runs out of memory."""
    result = _attempt(action)
    return None if _all_reduce_max(inf if result is None else 0.0) else result


def _best_time(action: Callable[[], object], times: int) -> float:
    best = inf
    for _ in range(times):
        began = time.perf_counter()
        if _attempt(lambda: (action(),)) is None:  # the tuple distinguishes a None result from running out of memory
            return inf
        best = min(best, time.perf_counter() - began)
    return best


def _attempt(action: Callable[[], T]) -> T | None:
    """Return the action's result, or None if it runs out of memory."""
    try:
        return action()
    except (RuntimeError, MemoryError) as error:
        if is_out_of_memory(error):
            return None
        raise


def _all_reduce_max(seconds: float) -> float:
    maximum = torch.tensor(seconds, dtype=torch.float64)
    dist.all_reduce(maximum, op=dist.ReduceOp.MAX)
    return float(maximum)
