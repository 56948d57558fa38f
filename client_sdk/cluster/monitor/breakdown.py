"""Where a step's time went on one rank: computing, or waiting for others.

Step times do not tell a slow rank: all ranks take as long as the slowest. What tells is the time in which a rank had
nothing to do but to wait in a collective. It is read off a profile of the step, as Holistic Trace Analysis does
(pytorch.org/blog/trace-analysis-for-masses): collectives' time that no operator covers.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Protocol

import torch
import torch.distributed as dist
from torch.profiler import ProfilerActivity, profile, record_function

# Namespaces of operators that wait, or that only hold others.
NOT_COMPUTING = frozenset({"c10d", "_c10d_functional", "autograd"})
ON_GPU = frozenset({"kernel", "gpu_memcpy", "gpu_memset"})  # Kineto's names of what a GPU does
STEP_LABEL = "foedus: one step"
COLLECTIVES = ("gloo:", "nccl:", "_c10d_functional::wait_tensor")

Span = tuple[int, int]  # begin and end in nanoseconds


@dataclass(frozen=True, slots=True)
class Breakdown:
    """Of one step on one rank, in seconds.

    Attributes:
        whole: from its begin to its end.
        waiting: in collectives and messages, while nothing was computed.
        hidden: in collectives and messages, while something was computed.
        overhead: what measuring this took besides the step.
    """

    whole: float
    waiting: float
    hidden: float
    overhead: float


@dataclass(slots=True)
class StepProfile:
    """Holds the breakdown after the block."""

    breakdown: Breakdown | None = field(default=None)


@contextmanager
def profile_step(device: torch.device) -> Iterator[StepProfile]:
    """Measure the block, all on this thread and ``device``. Every rank calls it.

    They begin together: how long each takes to get ready to measure is nothing that others wait for.
    """
    activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if device.type == "cuda" else [])]
    found = StepProfile()
    arriving = time.perf_counter()
    with profile(activities=activities) as profiler:
        host_barrier()
        with record_function(STEP_LABEL):
            yield found
            if device.type == "cuda":
                torch.cuda.synchronize(device)
    events = profiler.profiler.kineto_results.events()
    whole, computing, communicating = classify_events(events, on_gpu=device.type == "cuda")
    waiting, hidden = (nanoseconds / 1e9 for nanoseconds in split_by_overlap(communicating, computing))
    found.breakdown = Breakdown(whole, waiting, hidden, time.perf_counter() - arriving - whole)


def host_barrier() -> None:
    """Go on when all ranks are here; on the host, whatever they compute with."""
    dist.all_reduce(torch.zeros(()))


def split_by_overlap(spans: Iterable[Span], cover: Iterable[Span]) -> tuple[int, int]:
    """How much of the union of ``spans`` the union of ``cover`` leaves out, and how much it covers."""
    wanted, covering = _union(spans), _union(cover)
    covered, place = 0, 0
    for begin, end in wanted:
        while place < len(covering) and covering[place][1] <= begin:
            place += 1
        at = place
        while at < len(covering) and covering[at][0] < end:
            covered += min(end, covering[at][1]) - max(begin, covering[at][0])
            at += 1
    return sum(end - begin for begin, end in wanted) - covered, covered


def _union(spans: Iterable[Span]) -> list[Span]:
    merged: list[Span] = []
    for begin, end in sorted(spans):
        if merged and begin <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((begin, end))
    return merged


class ProfilerEvent(Protocol):
    """One that torch's profiler has recorded."""

    def name(self) -> str: ...

    def activity_type(self) -> str:
        """What it is, as Kineto names it: cpu_op, user_annotation, kernel, gpu_user_annotation and so on."""
        ...

    def is_async(self) -> bool: ...

    def start_ns(self) -> int: ...

    def duration_ns(self) -> int: ...


def classify_events(events: Iterable[ProfilerEvent], *, on_gpu: bool) -> tuple[float, list[Span], list[Span]]:
    """Seconds of the block, and in it what computed and what communicated.

    That is what a GPU itself did, else operators and gloo's collectives. Ranges that someone has named are neither:
    they only hold others, and the profiler shows them on the GPU once more, from the first of their kernels to the
    last.
    """
    events = list(events)
    block = next(event for event in events if event.name() == STEP_LABEL and event.activity_type() == "user_annotation")
    first, last = block.start_ns(), block.start_ns() + block.duration_ns()
    computing: list[Span] = []
    communicating: list[Span] = []
    for event in events:
        name, kind = event.name(), event.activity_type()
        span = (max(first, event.start_ns()), min(last, event.start_ns() + event.duration_ns()))
        if span[0] >= span[1]:
            continue
        if on_gpu:
            if kind in ON_GPU:
                (communicating if "nccl" in name.lower() else computing).append(span)
        elif name.startswith(COLLECTIVES):
            communicating.append(span)
        elif kind == "cpu_op" and _computes(name) and not event.is_async():
            computing.append(span)
    return block.duration_ns() / 1e9, computing, communicating


def _computes(operator: str) -> bool:
    namespace, separator, _ = operator.partition("::")
    return bool(separator) and namespace not in NOT_COMPUTING
