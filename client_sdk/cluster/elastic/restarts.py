"""When to start a job's ranks again: the kinds of failure, the restart budget and the detection of stalls."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from ....errors import FoedusError, TaskFailed, error_classes
from ...config.devices.mismatch import MISMATCH, MISMATCH_FIX, is_device_mismatch
from .control import RankFailure

# CUDA's descriptions of errors that point to the GPU rather than to the program, in lower case.
GPU_FAULTS = (
    "uncorrectable ecc error",
    "uncorrectable nvlink error",
    "busy or unavailable",
    "cuda error: unspecified launch failure",
    "cuda error: unknown error",
)
LOST_SECONDS = 10.0
RANK_LOST = RankFailure(kind="lost", what="a rank or a machine was lost")


def classify_failure(error: BaseException, rank: int, frames: Sequence[str]) -> RankFailure:
    """Convert an exception to a report. Only ``FoedusError`` messages are kept; others may contain training data."""
    code, where = type(error).__name__, "".join(frames[-1:])
    if is_device_mismatch(error):
        return RankFailure(kind="refused", what=f"{MISMATCH} ({code} at {where}): {MISMATCH_FIX}", code="TaskFailed")
    text = f"{error} {error.__cause__ or ''}".lower()
    if not isinstance(error, FoedusError) and any(fault in text for fault in GPU_FAULTS):
        return RankFailure(kind="gpu", what=f"rank {rank} reported a fault of its GPU at {where}")
    # A checkpoint that fails because of a dead peer raises a StoreError that quotes the backend's message.
    if type(error).__module__.startswith("torch.distributed") or re.search("gloo|nccl|pair closure", text):
        if "timed out" in text or "timeout" in text:
            return RankFailure(kind="hung", what=f"rank {rank} waited longer than collective_timeout_seconds")
        return RANK_LOST
    if isinstance(error, FoedusError):
        return RankFailure(kind="refused", what=str(error), code=code, hint=error.hint)
    return RankFailure(kind="raised", what=f"rank {rank} raised {code} at {where}", code=code, frames=tuple(frames))


@dataclass(slots=True)
class RestartBudget:
    """The restarts of one job. They are counted from the furthest step that it has reached."""

    task: str
    allowed: int
    _used: int = field(default=0, init=False)
    _furthest: int = field(default=0, init=False)
    _last: RankFailure | None = field(default=None, init=False)

    def charge(self, failure: RankFailure, steps: int) -> None:
        """Count a restart.

        Raises:
            TaskFailed: If none is left, or the same exception occurred twice in a row.
            FoedusError: If the failure is one.
        """
        if failure.kind == "refused":
            raise error_classes().get(failure.code, TaskFailed)(failure.what, hint=failure.hint)
        last, self._last = self._last, failure
        if last and failure.kind == "raised" and (last.code, last.frames[-1:]) == (failure.code, failure.frames[-1:]):
            raise TaskFailed(
                f"task {self.task!r} failed: {failure.what}, twice in a row",
                hint="see the stack trace in the site's log, and try the task in one process",
            )
        if steps > self._furthest:
            self._furthest, self._used = steps, 0
        if self._used == self.allowed:
            raise TaskFailed(
                f"task {self.task!r} failed: {failure.what}, and {self.allowed} restarts are used up",
                hint="see the causes of the restarts in the site's log",
            )
        self._used += 1


@dataclass(slots=True)
class SilenceDetector:
    """Detector for a machine whose count of heartbeats has stopped growing."""

    _heard: dict[int, tuple[int, float]] = field(default_factory=dict)

    def is_silent(self, counts: Sequence[int], now: float) -> bool:
        """Record each machine's count at time ``now``, and return True if one has stood for ``LOST_SECONDS``."""
        for machine, count in enumerate(counts):
            if self._heard.get(machine, (0, now))[0] != count:
                self._heard[machine] = count, now
        return any(now - since > LOST_SECONDS for _, since in self._heard.values())


@dataclass(slots=True)
class StallDetector:
    """Detector for stalled training: no progress for the timeout plus ten times the slowest step.

    Attributes:
        timeout_seconds: Collective timeout.
        moved: Monotonic time of the last progress, or of start-up.
        steps: Completed steps. None outside the training loop, where only the collective timeout applies.
    """

    timeout_seconds: float
    moved: float
    steps: int | None = None
    _slowest: float = field(default=0.0, init=False)

    def is_stuck(self, steps: int | None, now: float) -> bool:
        """Record the step count at time ``now`` and return True if training has stalled."""
        if steps != self.steps:
            if steps:  # the first step's duration includes start-up
                done = 1 if self.steps is None else max(1, steps - self.steps)
                self._slowest = max(self._slowest, (now - self.moved) / done)
            self.steps, self.moved = steps, now
        return self.steps is not None and now - self.moved > self.timeout_seconds + 10 * self._slowest
