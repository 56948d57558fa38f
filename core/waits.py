"""Tell a person what a long wait is for."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

QUIET_SECONDS = 10.0  # a shorter wait is not announced
REPEAT_SECONDS = 60.0
POLL_SECONDS = 1.0


@dataclass(slots=True)
class Reminder:
    """Decides when a wait is announced: after ``QUIET_SECONDS`` if its cause is new, and else once a minute.

    Attributes:
        shown_at: The monotonic time of the latest output, or of the start of the wait.
        cause: The cause that was announced last.
    """

    shown_at: float
    cause: str = ""

    def is_quiet(self, now: float) -> bool:
        """Return whether it is too early for any announcement."""
        return now - self.shown_at < QUIET_SECONDS

    def take(self, cause: str, now: float) -> bool:
        """Return whether to announce a wait now, and if so, record that."""
        if self.is_quiet(now) or (cause == self.cause and now - self.shown_at < REPEAT_SECONDS):
            return False
        self.shown_at, self.cause = now, cause
        return True


@contextmanager
def announce_waits(describe: Callable[[], str], show: Callable[[str], None]) -> Iterator[Reminder]:
    """From a thread, show what the block is waiting for. ``describe`` returns "" if there is nothing to say."""
    reminder, ended = Reminder(time.monotonic()), threading.Event()

    def run() -> None:
        while not ended.wait(POLL_SECONDS):
            cause = "" if reminder.is_quiet(time.monotonic()) else describe()
            if cause and not ended.is_set() and reminder.take(cause, time.monotonic()):
                show(cause)

    threading.Thread(target=run, name="foedus-waits", daemon=True).start()
    try:
        yield reminder
    finally:
        ended.set()
