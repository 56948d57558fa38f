"""The wait of a private evaluation for files that have vanished for a moment, as during a remount."""

from __future__ import annotations

import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from ..training.examples import read_example

NUM_PROBES = 32
NUM_PAUSES = 20  # in one evaluation; the checks after the job report a longer outage
PAUSE_SECONDS = 0.5


@dataclass(slots=True)
class OutageWait:
    """Waits only while the whole set seems to be gone, so that the delay does not reveal one unreadable record."""

    num_pauses: int = 0

    def wait(self, examples: Any) -> bool:
        """Wait until any of a few examples can be read, or the pauses are used up. Return whether there was a pause."""
        before = self.num_pauses
        while self.num_pauses < NUM_PAUSES and _is_gone(examples):
            self.num_pauses += 1
            time.sleep(PAUSE_SECONDS)
        return self.num_pauses > before


def _is_gone(examples: Any) -> bool:
    size = len(examples)
    for index in range(0, size, max(1, size // NUM_PROBES)):
        with suppress(Exception):
            read_example(examples, index)
            return False
    return size > 0
