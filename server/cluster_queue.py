"""The time that a run allows sites to spend in their clusters' queues. The server cannot verify a site's claim."""

from __future__ import annotations

from dataclasses import dataclass, field

from ..plan import Cohort

DEFAULT_QUEUE_SECONDS = 24 * 3600.0
QUEUED = "queued on its cluster"


def choose_queue_seconds(cohort: Cohort) -> float:
    """Return the longest time for which a review or one phase of a round waits for queued sites."""
    return cohort.patience_seconds or DEFAULT_QUEUE_SECONDS


@dataclass(slots=True)
class QueueTimer:
    """The time in which any site of one phase was queued. The sites share it, so taking turns gains them nothing.

    Attributes:
        started: The monotonic time at which the phase began.
        seconds: The time counted so far.
    """

    started: float
    seconds: float = 0.0
    _counted_until: float = field(default=float("-inf"), init=False)

    def add(self, now: float, deadline_seconds: float, limit_seconds: float) -> float:
        """Count the time since the last report of a queued site, and return the part that is within the limit.

        A report restarts the site's deadline, so it counts for up to that long, whatever the site has sent in between.
        """
        elapsed = min(now - max(self.started, self._counted_until), deadline_seconds)
        added = max(0.0, min(elapsed, limit_seconds - self.seconds))
        self.seconds += elapsed
        self._counted_until = now
        return added
