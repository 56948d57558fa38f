"""The measured throughput of each site's link, and its training times. They are kept in memory only.

The server times uploads. Downloads end in the receiver's buffers, so sites time them and report in their heartbeats.
"""

from __future__ import annotations

import math
from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, Literal, TypeAlias

from ...protos.link import TransferTimer
from ...protos.messages import ActivityKind, Heartbeat, TimedTransfer

Direction: TypeAlias = Literal["up", "down"]

KEPT: Final = 4  # measurements of each site and direction


class LinkMonitor:
    """The latest measurements of all sites, across runs. Use it only on the event loop."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._timers: defaultdict[str, TransferTimer] = defaultdict(lambda: TransferTimer(monotonic))
        self._throughputs: dict[tuple[str, Direction], deque[float]] = {}
        self._training: dict[str, tuple[str, float]] = {}

    @contextmanager
    def measure_upload(self, site: str) -> Iterator[Callable[[int], None]]:
        """Time an upload, even an interrupted one, from the request for its chunks. Call the result with each size."""
        timer = self._timers[site]
        try:
            with timer.measure() as count:
                yield count
        finally:
            self.record(site, "up", timer.take())

    def record_heartbeat(self, site: str, heartbeat: Heartbeat) -> None:
        """Record the download and the completed training that a site reports."""
        self.record(site, "down", heartbeat.download)
        for timeline in heartbeat.timelines:
            for activity in timeline.activities:
                if activity.kind is ActivityKind.TRAIN and activity.ended_seconds_ago is not None:
                    self._training[site] = timeline.work.run, activity.started_seconds_ago - activity.ended_seconds_ago

    def record(self, site: str, direction: Direction, transfer: TimedTransfer | None) -> None:
        """Record a transfer, if there is one."""
        if transfer is not None:
            history = self._throughputs.setdefault((site, direction), deque(maxlen=KEPT))
            history.append(transfer.num_bytes / transfer.seconds)

    def list_throughputs(self, site: str, direction: Direction) -> list[float]:
        """Return the bytes per second of a site's latest transfers, oldest first."""
        return list(self._throughputs.get((site, direction), ()))

    def get_round_trip(self, site: str) -> float | None:
        """Return the shortest time between the request for an upload's chunks and the first one, if there was any."""
        seconds = self._timers[site].latency_seconds
        if math.isinf(seconds):
            return None
        return seconds

    def map_latest(self) -> dict[tuple[str, Direction], float]:
        """Return the bytes per second of the latest transfer of each site and direction that has been measured."""
        return {key: history[-1] for key, history in self._throughputs.items()}

    def list_training_seconds(self, run: str) -> list[float]:
        """Return how long each site's latest training took, if that was for this run."""
        return [seconds for trained, seconds in self._training.values() if trained == run]
