"""What follows from the loss of a rank: another start, with fewer ranks, or the end of the job. Pure."""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ....errors import FoedusError, TaskFailed, error_classes
from .control import ExitCodes, RankFailure
from .membership import Generation, Machine


@dataclass(frozen=True, slots=True)
class FailureCause:
    """Why a generation has ended too early.

    Attributes:
        what: a clause such as "rank 1 was ended by SIGKILL".
        place: machine and local rank of the rank that is to blame; None if it is none in particular.
        same_as: equal for two failures that starting again did not mend; None if it may.
        hung: ranks wait for something that does not come, so that their stacks tell what it is.
    """

    what: str
    place: tuple[str, int] | None = None
    same_as: tuple[str, ...] | None = None
    hung: bool = False


def find_root_cause(
    generation: Generation, failures: Sequence[RankFailure], ended: Mapping[str, ExitCodes]
) -> FailureCause | None:
    """Why a generation has ended, as far as it is known yet.

    The first rank that says something of its own, or that is gone without a word, is the cause; one that only misses
    another is not.

    Raises:
        FoedusError: a rank refused to go on, with the sentence it gave.
    """
    for failure in failures:
        if failure.deliberate:
            raise error_classes().get(failure.code, TaskFailed)(failure.message, hint=failure.hint)
    for failure in failures:
        if not (failure.peer or failure.timed_out):
            where = failure.frames[-1] if failure.frames else "an unknown place"
            return _at(generation, failure.rank, f"raised {failure.code} at {where}", (failure.code, where))
    told = {failure.rank for failure in failures}
    for machine, end in ended.items():
        for rank, code in zip(generation.find_ranks(machine), end.codes, strict=True):
            if code and rank not in told:
                return _at(generation, rank, _ending(code))
    for failure in failures:
        if failure.timed_out:
            return FailureCause(
                f"rank {failure.rank} waited for others longer than collective_timeout_seconds", hung=True
            )
    return None


@dataclass(slots=True)
class RestartBudget:
    """Counts restarts of one job. A machine that joins or is lost is not charged to it.

    Attributes:
        allowed: how many there may be.
        used: how many there were.
    """

    allowed: int
    used: int = 0
    _last: FailureCause | None = field(default=None, init=False)
    _broken: set[tuple[str, int]] = field(default_factory=set, init=False)

    def charge(self, task: str, cause: FailureCause) -> None:
        """Count a restart.

        Raises:
            TaskFailed: there is none left, or the same thing has happened twice in a row.
        """
        again = self._last is not None and cause.same_as is not None and cause.same_as == self._last.same_as
        if again or self.used == self.allowed:
            times = "twice in a row" if again else f"and {self.allowed} restarts are used up"
            raise TaskFailed(
                f"task {task!r} cannot go on: {cause.what}, {times}",
                hint="the site's log has the stack; try the task with one process" if again else "raise max_restarts",
            )
        if self._last is not None and cause.place is not None and cause.place == self._last.place:
            self._broken.add(cause.place)
        self.used += 1
        self._last = cause

    def exclude_broken_slots(self, machine: Machine) -> Machine:
        """The machine without the places whose rank was lost twice in a row; at least one is left."""
        broken = sum(1 for where, _ in self._broken if where == machine.id)
        return machine.model_copy(update={"processes": max(1, machine.processes - broken)})


@dataclass(slots=True)
class StallDetector:
    """How ranks get on: they are stuck once no step is done in ten times their slowest one, and the timeout.

    Attributes:
        timeout_seconds: how long a rank may wait for others.
        moved: when the number of steps changed last, or the ranks were started; as in ``now``.
        steps: how many are done; None before the first and after the last, when only collectives time out.
    """

    timeout_seconds: float
    moved: float
    steps: int | None = None
    _slowest: float = field(default=0.0, init=False)

    def is_stuck(self, steps: int | None, now: float) -> bool:
        """Whether the ranks, which have done so many steps by ``now`` (seconds), will do no more."""
        if steps != self.steps:
            if steps:  # the first step takes until it is told of, whatever came before
                done = 1 if self.steps is None else max(1, steps - self.steps)
                self._slowest = max(self._slowest, (now - self.moved) / done)
            self.steps, self.moved = steps, now
        return self.steps is not None and now - self.moved > self.timeout_seconds + 10 * self._slowest


def classify_failure(error: BaseException, rank: int, frames: Sequence[str]) -> RankFailure:
    """What a rank says of an error. Only our own errors' sentences are passed on, for another's may quote the data."""
    text = f"{error} {error.__cause__ or ''}".lower()
    ours = isinstance(error, FoedusError)
    # A checkpoint that was not made because a rank is gone is a StoreError which quotes what the backend said.
    backend = type(error).__module__.startswith("torch.distributed") or "gloo" in text or "nccl" in text
    late = backend and ("timed out" in text or "timeout" in text)
    deliberate = ours and not backend
    return RankFailure(
        rank=rank,
        code=type(error).__name__,
        message=str(error) if deliberate else "",
        hint=error.hint if isinstance(error, FoedusError) else "",
        deliberate=deliberate,
        peer=backend and not late,
        timed_out=late,
        frames=tuple(frames),
    )


def _at(generation: Generation, rank: int, what: str, same_as: tuple[str, ...] | None = None) -> FailureCause:
    machine = generation.find_machine(rank)
    return FailureCause(f"rank {rank} {what}", (machine, rank - generation.find_ranks(machine).start), same_as)


def _ending(code: int) -> str:
    if code > 0:
        return f"exited with status {code}"
    try:
        return f"was ended by {signal.Signals(-code).name}"
    except ValueError:
        return f"was ended by signal {-code}"
