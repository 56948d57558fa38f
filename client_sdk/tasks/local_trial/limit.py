"""The limit on a local trial's work."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from dataclasses import dataclass, field

SECONDS = 15.0
LONGER_SECONDS = 60.0  # while the plan looks bad
_MOST_SECONDS = 600.0
_WAITING = 4  # a trial that waits for a busy CPU or for its data takes at most this many times as long


class OutOfTime(BaseException):
    """Ends a part of the trial. DP-SGD would take an ``Exception`` for the failure of an example."""


@dataclass(slots=True)
class WorkLimit:
    """Lets a trial go on until it has used both its seconds and its examples.

    Attributes:
        report: Receives ``progress`` at every check, and raises to cancel.
        share: The part of both limits that applies for now.
    """

    report: Callable[[int], None]
    examples: float = 0.0
    seconds: float = SECONDS
    share: float = 1.0
    progress: int = 0
    _used: float = 0.0
    _started: tuple[float, float] = field(default_factory=lambda: (time.thread_time(), time.monotonic()))

    @property
    def elapsed(self) -> float:
        """The seconds so far. They count CPU time, so that the outcome hardly depends on the machine's load."""
        return max(time.thread_time() - self._started[0], (time.monotonic() - self._started[1]) / _WAITING)

    def check(self, num_examples: float = 0) -> None:
        """Count examples that are about to be trained on, and raise ``OutOfTime`` beyond the limit."""
        self.report(self.progress)
        self._used += num_examples
        limit = self.seconds if self._used > self.share * self.examples else math.inf
        if self.elapsed > self.share * min(limit, _MOST_SECONDS):
            raise OutOfTime
