"""Restart policy: root-cause analysis, the restart budget and stall detection."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ....core.supervision.process_tree import describe_exit
from ....errors import FoedusError, TaskFailed, error_classes
from ...config.devices.mismatch import MISMATCH, MISMATCH_FIX, is_device_mismatch
from .control import ExitCodes, RankFailure
from .membership import Generation, Machine

# CUDA's descriptions of errors that point to the GPU rather than to the program, in lower case.
GPU_FAULTS = (
    "uncorrectable ecc error",
    "uncorrectable nvlink error",
    "busy or unavailable",
    "cuda error: unspecified launch failure",
    "cuda error: unknown error",
)


@dataclass(frozen=True, slots=True)
class FailureCause:
    """Root cause of a failed generation (one launch of all ranks).

    Attributes:
        what: Description, such as "rank 1 was killed by SIGKILL".
        place: Machine ID and slot of the faulty rank, if known.
        same_as: Signature that identifies a repeated failure. None if the failure may be transient.
        hung: The ranks are blocked, so their stacks should be dumped.
    """

    what: str
    place: tuple[str, int] | None = None
    same_as: tuple[str, ...] | None = None
    hung: bool = False


def find_root_cause(
    generation: Generation, failures: Sequence[RankFailure], ended: Mapping[str, ExitCodes]
) -> FailureCause | None:
    """Return the root cause of a generation's failure, or None if it is not known yet.

    The cause is the first rank that raised its own exception or exited silently, never one that only lost a peer. A
    ``FoedusError`` reported by a rank is re-raised here.

    On a timeout, NCCL's watchdog aborts the rank that waited instead of raising an exception. SIGABRT therefore counts
    as a hang, and not as a fault of that rank's slot.
    """
    for failure in failures:
        if failure.deliberate:  # a FoedusError, which a restart would not fix
            raise error_classes().get(failure.code, TaskFailed)(failure.message, hint=failure.hint)
    for failure in failures:
        if not (failure.peer or failure.timed_out):
            where = failure.frames[-1] if failure.frames else "an unknown location"
            if failure.hardware:  # it repeats at the same line, but another GPU can continue
                return _blame_rank(generation, failure.rank, f"reported a fault of its GPU at {where}")
            return _blame_rank(generation, failure.rank, f"raised {failure.code} at {where}", (failure.code, where))
    reported = {failure.rank for failure in failures}
    silent = [
        (rank, code)
        for machine, end in ended.items()
        for rank, code in zip(generation.find_ranks(machine), end.codes, strict=True)
        if code and rank not in reported
    ]
    for rank, code in silent:
        if code != -signal.SIGABRT:
            return _blame_rank(generation, rank, describe_exit(code))
    if silent:
        rank, code = silent[0]
        return FailureCause(f"rank {rank} {describe_exit(code)} (a crash or an NCCL timeout)", hung=True)
    for failure in failures:
        if failure.timed_out:
            return FailureCause(
                f"rank {failure.rank} waited for others longer than collective_timeout_seconds", hung=True
            )
    return None


@dataclass(slots=True)
class RestartBudget:
    """Restart budget of one job. Restarts caused by machines joining or leaving are free."""

    allowed: int
    used: int = 0
    _last: FailureCause | None = field(default=None, init=False)
    _broken: list[tuple[str, int]] = field(default_factory=list, init=False)

    def renew(self) -> None:
        """Begin the next job of the same ranks, which keeps avoiding the broken slots."""
        self.used, self._last = 0, None

    def charge(self, task: str, cause: FailureCause) -> None:
        """Count a restart.

        Raise ``TaskFailed`` if the budget is exhausted or the same exception occurred twice in a row.
        """
        repeated = self._last is not None and cause.same_as is not None and cause.same_as == self._last.same_as
        if repeated or self.used == self.allowed:
            times = "twice in a row" if repeated else f"and {self.allowed} restarts are used up"
            raise TaskFailed(
                f"task {task!r} failed: {cause.what}, {times}",
                hint="see the stack trace in the site's log, and try the task in one process"
                if repeated
                else "see the causes of the restarts in the site's log",
            )
        if self._last and cause.place and cause.place == self._last.place and cause.place not in self._broken:
            self._broken.append(cause.place)
        self.used += 1
        self._last = cause

    def exclude_broken_slots(self, machine: Machine) -> Machine:
        """Return the machine minus the slots whose rank failed twice in a row, keeping at least one."""
        broken = [slot for where, slot in self._broken if where == machine.id][: machine.processes - 1]
        return machine.model_copy(update={"processes": machine.processes - len(broken), "broken_slots": tuple(broken)})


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


def classify_failure(error: BaseException, rank: int, frames: Sequence[str]) -> RankFailure:
    """Convert an exception to a report. Only ``FoedusError`` messages are kept; others may contain training data."""
    if is_device_mismatch(error):
        error = TaskFailed(f"{MISMATCH} ({type(error).__name__} at {''.join(frames[-1:])}): {MISMATCH_FIX}")
    text = f"{error} {error.__cause__ or ''}".lower()
    is_foedus_error = isinstance(error, FoedusError)
    hardware = not is_foedus_error and any(fault in text for fault in GPU_FAULTS)
    # A checkpoint that fails because of a dead peer raises a StoreError that quotes the backend's message.
    backend = type(error).__module__.startswith("torch.distributed") or "gloo" in text or "nccl" in text
    backend = backend and not hardware
    timed_out = backend and ("timed out" in text or "timeout" in text)
    deliberate = is_foedus_error and not backend
    return RankFailure(
        rank=rank,
        code=type(error).__name__,
        message=str(error) if deliberate else "",
        hint=error.hint if isinstance(error, FoedusError) else "",
        deliberate=deliberate,
        peer=backend and not timed_out,
        timed_out=timed_out,
        hardware=hardware,
        frames=tuple(frames),
    )


def _blame_rank(generation: Generation, rank: int, what: str, same_as: tuple[str, ...] | None = None) -> FailureCause:
    machine = generation.find_machine(rank)
    slot = generation.find_slots(machine)[rank - generation.find_ranks(machine).start]
    return FailureCause(f"rank {rank} {what}", (machine, slot), same_as)
