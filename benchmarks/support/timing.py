"""Timing helpers. Workloads are interleaved so that background load affects all of them equally."""

from __future__ import annotations

import math
import os
import platform
import random
import statistics
import time
import tracemalloc
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

Workload = Callable[[], object]

# Shorter workloads are repeated until they exceed the clock resolution.
MIN_SECONDS = 0.02


@dataclass(frozen=True, slots=True)
class Timing:
    """Time per call in seconds: CPU time of all threads, and wall time."""

    cpu: float
    wall: float


def time_interleaved(workloads: Mapping[str, Workload], repeats: int) -> dict[str, Timing]:
    """Return each workload's median time over at least three repeats, after one warm-up call."""
    for work in workloads.values():
        work()
    samples: dict[str, list[Timing]] = {name: [] for name in workloads}
    for _ in range(max(repeats, 3)):
        for name, work in workloads.items():
            samples[name].append(_time_once(work))
    return {
        name: Timing(statistics.median(run.cpu for run in runs), statistics.median(run.wall for run in runs))
        for name, runs in samples.items()
    }


def sample_cpu_times(workloads: Mapping[str, Workload], repeats: int) -> dict[str, list[float]]:
    """Return each workload's CPU time in every repeat, after one warm-up call.

    The order is shuffled in each repeat, because a workload inherits the caches and the heap of the one before it.
    """
    for work in workloads.values():
        work()
    samples: dict[str, list[float]] = {name: [] for name in workloads}
    order = random.Random(0)
    for _ in range(repeats):
        for name in order.sample(list(workloads), len(workloads)):
            samples[name].append(_time_once(workloads[name]).cpu)
    return samples


def estimate_ratio(times: Sequence[float], baseline: Sequence[float]) -> tuple[float, float, float]:
    """Return the geometric mean of the ratios of paired times, and the ends of its 95% bootstrap interval."""
    logs = np.log(np.divide(times, baseline))
    means = np.random.default_rng(0).choice(logs, (10_000, len(logs))).mean(1)
    low, high = np.exp(np.quantile(means, [0.025, 0.975]))
    return math.exp(logs.mean()), float(low), float(high)


def peak_mb(work: Workload) -> float:
    """Return the peak memory that Python and numpy allocate during one call."""
    tracemalloc.start()
    work()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    return peak / 1e6


def machine() -> dict[str, Any]:
    """Describe the machine and software versions."""
    return {
        "processor": platform.machine(),
        "cores": os.cpu_count(),
        "load": os.getloadavg()[0],
        "python": platform.python_version(),
        "numpy": np.__version__,
    }


def _time_once(work: Workload) -> Timing:
    calls, cpu, wall = 0, time.process_time(), time.perf_counter()
    while not calls or time.perf_counter() - wall < MIN_SECONDS:
        work()
        calls += 1
    return Timing((time.process_time() - cpu) / calls, (time.perf_counter() - wall) / calls)
