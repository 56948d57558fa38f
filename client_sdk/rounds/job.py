"""A piece of work on the desk, and how it is called off."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from ...core.logs import log_event
from ...errors import FoedusError, TaskFailed
from ...protos.bounds import MAX_EXAMPLES
from ...protos.config_digest import training_sha256
from ...protos.messages import Assignment, Refusal, Work
from ..task import TrainingJob, job_seed
from ..transport.backoff import Backoff

log = logging.getLogger(__name__)


class Interrupted(Exception):
    """Raised where work goes on that was called off, in a task's code too; its checkpoint stays."""


@dataclass(slots=True, eq=False)
class Job:
    """A piece of work on the desk."""

    assignment: Assignment
    stop: threading.Event = field(default_factory=threading.Event)
    cancelled: asyncio.Event = field(default_factory=asyncio.Event)
    in_background: bool = False  # off the desk, until its update is delivered
    times_assigned: int = 1
    _order_sha256: str = ""

    @property
    def assignment_sha256(self) -> str:
        """The digest of all that its update hangs on."""
        self._order_sha256 = self._order_sha256 or training_sha256(self.assignment)
        return self._order_sha256

    def cancel(self) -> None:
        """Stop it, wherever it is: in the task's thread or waiting here."""
        self.stop.set()
        self.cancelled.set()

    def check(self) -> None:
        """Go on.

        Raises:
            Interrupted: it was called off.
        """
        if self.stop.is_set():
            raise Interrupted

    async def pause(self, backoff: Backoff) -> None:
        """Wait before the next attempt, unless it is called off."""
        with suppress(TimeoutError):
            async with asyncio.timeout(backoff.next_seconds()):
                await self.cancelled.wait()

    @property
    def work(self) -> Work:
        """Which one."""
        return self.assignment.work


def build_training_job(job: Job, site: str, checkpoints: Path | None, moved: Callable[[int], None]) -> TrainingJob:
    """What a task is told of an assignment to train.

    Args:
        site: this site's name.
        checkpoints: where the task may keep what it needs to resume, if anywhere.
        moved: told of steps as they are done.
    """
    order, steps_seen = job.assignment, 0

    def report(steps: int) -> None:
        nonlocal steps_seen
        job.check()
        steps = min(int(steps), MAX_EXAMPLES)
        moved(max(0, steps - steps_seen))
        steps_seen = max(steps, steps_seen)

    return TrainingJob(
        run=order.work.run,
        round=order.work.round,
        site=site,
        training=order.training,
        privacy=order.privacy,
        rounds=order.rounds,
        seed=job_seed(order.seed, order.work.round, site),
        checkpoints=checkpoints,
        report=report,
        should_stop=job.stop.is_set,
    )


def build_refusal(work: Work, error: Exception) -> Refusal:
    """What the server is told of work that failed. Of an error of a task's own code that is its kind alone, since its
    text may hold an example; the log has the rest."""
    if isinstance(error, FoedusError):
        return Refusal(work, error.code, str(error))
    log_event(log, "task_failed", logging.ERROR, error, work=str(work))
    return Refusal(work, TaskFailed.__name__, f"{type(error).__name__}; this site's log says why")
