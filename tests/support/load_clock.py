"""A clock for test servers that does not count the time a federation spends waiting for a CPU.

Tests of absent sites need short deadlines, which healthy sites would miss on a busy machine. Run as a script, this is
the ``foedus`` command with such a clock.
"""

import os
import threading
import time
from contextlib import suppress
from functools import lru_cache

import psutil

SAMPLE_SECONDS = 0.1
MIN_RATE = 0.1  # deadlines still expire on a machine that is always overloaded


class LoadCompensatedClock:
    """Real wall time, and a monotonic time that excludes the run-queue delay of the threads of ``pids()``."""

    def __init__(self, pids=lambda: [os.getpid()]):
        self._pids, self._lock = pids, threading.Lock()
        self._delays = self._read_delays()
        self._sampled = self._seconds = time.monotonic()

    def now(self):
        return time.time()

    def monotonic(self):
        with self._lock:
            elapsed = time.monotonic() - self._sampled
            if elapsed < SAMPLE_SECONDS:
                return self._seconds + MIN_RATE * elapsed
            before, self._delays = self._delays, self._read_delays()
            delay = sum(max(0, seconds - before.get(thread, 0)) for thread, seconds in self._delays.items())
            self._sampled += elapsed
            self._seconds += max(MIN_RATE * elapsed, elapsed - delay)
            return self._seconds

    def _read_delays(self):
        delays = {}
        for pid in self._pids():
            with suppress(OSError):  # processes and threads may end meanwhile
                for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208  (a hot loop)
                    with suppress(OSError), open(f"/proc/{pid}/task/{thread}/schedstat", "rb", buffering=0) as file:
                        delays[thread] = int(file.read(100).split()[1]) / 1e9
        return delays


def compensate_server_clock():
    """Make ``foedus server up`` in this process allow for the delays of every process that the test started."""
    from foedus.server.commands import server as cli

    test = psutil.Process().parent()

    @lru_cache(maxsize=1)  # listing descendants reads the status of every process on the machine
    def list_pids(_second):
        return [process.pid for process in (test, *test.children(recursive=True))]

    cli.SystemClock = lambda: LoadCompensatedClock(lambda: list_pids(int(time.monotonic())))


if __name__ == "__main__":
    from foedus.cli import main

    compensate_server_clock()
    main()
