"""A channel that adapts to its link's bandwidth-delay product (BDP) by opening further connections.

A connection carries at most its flow-control window per round trip. gRPC can grow that window by itself, but Python
cannot limit its growth, and its probes time out on slow links. Windows are therefore fixed. On a link that one window
cannot fill, uploads use several connections (see ``striping``), and downloads use one with a larger window.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, Final, Self

import grpc

from .bounds import MIN_TIMED_BYTES, MIN_TRANSFER_SECONDS
from .messages import TimedTransfer

UPLOAD_WINDOW_BYTES: Final = 1 << 20  # of each stream at the server
DOWNLOAD_WINDOW_BYTES: Final = 4 << 20
WIDE_WINDOW_BYTES: Final = 32 << 20
MAX_UPLOAD_STREAMS: Final = 32
# Shorter round trips need no further connections. Longer ones are taken for a busy server.
MIN_ROUND_TRIP_SECONDS, MAX_ROUND_TRIP_SECONDS = 0.02, 0.6
PLANNED_SHARE: Final = 0.5  # of a window; with more in flight, the next transfer gets further windows
FIRST_UPLOAD_STREAMS: Final = 8  # if downloads have shown a fast link before the first upload


class TransferTimer:
    """Times the transfers in one direction of a link, at the receiver.

    The first chunk of a transfer and the shortest wait for one are left out. The result therefore holds for transfers
    of other sizes, and chunks that pile up while the receiver is busy cannot make the link look faster than it is.
    """

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self.latency_seconds = math.inf
        self._latest: TimedTransfer | None = None

    @contextmanager
    def measure(self) -> Iterator[Callable[[int], None]]:
        """Time the block, which requests a transfer and calls the result with the size of each chunk."""
        requested, first_bytes, num_bytes, seconds = self._monotonic(), 0, 0, 0.0

        def count(chunk_bytes: int) -> None:
            nonlocal first_bytes, num_bytes, seconds
            seconds, num_bytes = self._monotonic() - requested, num_bytes + chunk_bytes
            if not first_bytes:
                first_bytes, self.latency_seconds = chunk_bytes, min(self.latency_seconds, seconds)

        try:
            yield count
        finally:
            if num_bytes >= MIN_TIMED_BYTES and num_bytes > first_bytes:
                seconds = max(seconds - self.latency_seconds, MIN_TRANSFER_SECONDS)
                self._latest = TimedTransfer(num_bytes - first_bytes, seconds)

    def take(self) -> TimedTransfer | None:
        """Return the latest transfer since the last call that was large enough, if any."""
        latest, self._latest = self._latest, None
        return latest


@dataclass(slots=True)
class LinkEstimate:
    """A link's properties, as earlier transfers have shown them.

    Attributes:
        round_trip_seconds: The shortest time that the server has taken to reply.
        upload_streams: The number of connections with which the next upload starts; 0 before the first.
        max_upload_streams: 1 if the server does not support stripes.
        wide_downloads: Whether downloads need the larger window.
        downloads: The timer whose results the site reports to the server.
    """

    round_trip_seconds: float = math.inf
    upload_streams: int = 0
    max_upload_streams: int = MAX_UPLOAD_STREAMS
    wide_downloads: bool = False
    downloads: TransferTimer = field(default_factory=TransferTimer, compare=False)

    def plan_upload(self) -> int:
        """Return the number of connections with which to start an upload."""
        return self.upload_streams or (FIRST_UPLOAD_STREAMS if self.wide_downloads else 1)

    def record_round_trip(self, seconds: float) -> None:
        """Record the time between a request and its first reply."""
        self.round_trip_seconds = min(self.round_trip_seconds, seconds)

    def count_windows(self, num_bytes: int, seconds: float, window_bytes: int) -> float:
        """Return the number of windows that a transfer of ``num_bytes`` in ``seconds`` has kept in flight."""
        if not MIN_ROUND_TRIP_SECONDS <= self.round_trip_seconds < math.inf:
            return 0.0
        round_trip = min(self.round_trip_seconds, MAX_ROUND_TRIP_SECONDS)
        return num_bytes * round_trip / max(seconds, round_trip) / window_bytes

    def record_upload(self, num_bytes: int, seconds: float) -> None:
        """Record the time from an upload's first chunk to its receipt."""
        if num_bytes > 2 * UPLOAD_WINDOW_BYTES:
            windows = self.count_windows(num_bytes, seconds - self.round_trip_seconds, UPLOAD_WINDOW_BYTES)
            self.upload_streams = min(self.max_upload_streams, int(windows / PLANNED_SHARE) + 1)

    def record_download(self, num_bytes: int, seconds: float) -> None:
        """Record the time from a download's first chunk to its latest."""
        if num_bytes > 2 * DOWNLOAD_WINDOW_BYTES:
            self.wide_downloads = self.count_windows(num_bytes, seconds, DOWNLOAD_WINDOW_BYTES) >= PLANNED_SHARE


class AdaptiveChannel(grpc.aio.Channel):
    """A channel whose calls share one connection, and which owns the further connections of large transfers.

    Args:
        open_connection: Creates a channel with a connection of its own, given its receive window.

    Attributes:
        striping: Whether an upload is using the further connections.
    """

    def __init__(self, open_connection: Callable[[int], grpc.aio.Channel]) -> None:
        self.estimate, self.striping = LinkEstimate(), False
        self._open_connection = open_connection
        self._main = open_connection(DOWNLOAD_WINDOW_BYTES)
        self._stripes: list[grpc.aio.Channel] = []
        self._wide: grpc.aio.Channel | None = None
        self._closed = False

    def open_stripe_connection(self, index: int) -> grpc.aio.Channel:
        """Return one of the further connections for uploads. Raise ``UsageError`` if the channel is closed."""
        if self._closed:
            raise grpc.aio.UsageError("the channel is closed")
        while len(self._stripes) <= index:
            self._stripes.append(self._open_connection(DOWNLOAD_WINDOW_BYTES))
        return self._stripes[index]

    async def close_stripe_connections(self, kept: int) -> None:
        """Close all but the first ``kept`` of the further connections for uploads."""
        while len(self._stripes) > kept:
            await self._stripes.pop().close(None)

    def select_download_connection(self) -> grpc.aio.Channel:
        """Return the connection with the larger window if it is needed and ready. It connects in the background."""
        if not self.estimate.wide_downloads or self._closed:
            return self._main
        self._wide = self._wide or self._open_connection(WIDE_WINDOW_BYTES)
        ready = self._wide.get_state(try_to_connect=True) is grpc.ChannelConnectivity.READY
        return self._wide if ready else self._main

    async def close(self, grace: float | None = None) -> None:
        """Close all connections. Calls in progress get ``grace`` seconds to finish."""
        try:
            await self._main.close(grace)
        finally:
            self._closed = True
            await self.close_stripe_connections(0)
            if self._wide is not None:
                await self._wide.close(grace)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        return self._main.get_state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        await self._main.wait_for_state_change(last_observed_state)

    async def channel_ready(self) -> None:
        await self._main.channel_ready()

    def unary_unary(self, *args: Any, **options: Any) -> Any:
        return self._main.unary_unary(*args, **options)

    def unary_stream(self, *args: Any, **options: Any) -> Any:
        return self._main.unary_stream(*args, **options)

    def stream_unary(self, *args: Any, **options: Any) -> Any:
        return self._main.stream_unary(*args, **options)

    def stream_stream(self, *args: Any, **options: Any) -> Any:
        return self._main.stream_stream(*args, **options)


def find_estimate(channel: grpc.aio.Channel) -> LinkEstimate:
    """Return a channel's estimate, or an unused one if the channel does not adapt."""
    return channel.estimate if isinstance(channel, AdaptiveChannel) else LinkEstimate()


def select_download_connection(channel: grpc.aio.Channel) -> grpc.aio.Channel:
    """Return the best connection of any channel for a download."""
    return channel.select_download_connection() if isinstance(channel, AdaptiveChannel) else channel
