"""The sender of a striped upload, whose chunks travel over several connections.

The upload's own call is the *main stream*. A *stripe* is a call of ``Transfer.UploadStripe`` on another connection,
with the same token in its metadata. The server admits a stripe only within its memory budget. Each stream takes the
next chunk whenever it can send one, so its offsets increase, and the server merges the streams by offset.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import grpc

from .chunks import encode_upload_chunk
from .link import UPLOAD_WINDOW_BYTES, AdaptiveChannel
from .pace import ChunkSizer

UPLOAD_STRIPE: Final = "/foedus.v1.Transfer/UploadStripe"
TOKEN_KEY: Final = "foedus-upload"  # noqa: S105  (the name of a metadata entry)
# gRPC adds the rest of a pending message to the window, up to 1 MiB. A chunk whose framing fits into that as well
# doubles the data in flight.
UPLOAD_CHUNK_BYTES: Final = UPLOAD_WINDOW_BYTES - 64
IN_FLIGHT_BYTES: Final = 2 * UPLOAD_WINDOW_BYTES  # the most that a stream can have sent and the server not received
GROWTH: Final = 8  # factor on the number of streams while their windows are the bottleneck
CONNECT_ROUND_TRIPS: Final = 3  # until a new stripe can send: TCP, TLS and its admission
VERDICT_SECONDS: Final = 2.0  # after a stripe has broken, the main stream may still bring the server's reason
_UNSUPPORTED: Final = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNIMPLEMENTED)

ChunkReader = Callable[[int, Callable[[], int]], Iterable[bytes | memoryview]]


class UploadSender:
    """The source of one upload's chunk messages, for the main stream and any stripes. Create it with ``open_upload``.

    Attributes:
        metadata: The metadata of the main call.
        abort: Cancels the main call. The caller sets it.
        read_error: The reason if the content could not be read. gRPC would only report an aborted call.
    """

    def __init__(
        self, channel: AdaptiveChannel | None, num_bytes: int, read: ChunkReader, moved: Callable[[int], None]
    ) -> None:
        self.metadata = ((TOKEN_KEY, secrets.token_hex(16)),) if channel else ()
        self.abort: Callable[[], object] = lambda: None
        self.read_error: OSError | None = None
        self._channel, self._num_bytes, self._read, self._moved = channel, num_bytes, read, moved
        self._chunks: Iterator[bytes | memoryview] = iter(())
        self._ready = asyncio.Event()
        self._stripes: list[asyncio.Task[None]] = []
        self._num_streams = 1  # the main stream and the admitted stripes
        self._num_refused = 0
        self._offset = 0
        self._start = (0, 0.0)  # offset and time of the first chunk
        self._changed = (0, 0.0)  # offset and time at which the number of streams last changed

    @property
    def started(self) -> bool:
        """Whether ``start`` was called."""
        return self._ready.is_set()

    def start(self, offset: int) -> None:
        """Let the streams send the content from ``offset`` on."""
        self._offset = offset
        self._start = self._changed = (offset, time.monotonic())
        pace = ChunkSizer(max_bytes=lambda: UPLOAD_CHUNK_BYTES).next_bytes
        # Stripes are planned only for a fast link, where small first chunks would leave the main stream behind.
        self._chunks = iter(self._read(offset, (lambda: UPLOAD_CHUNK_BYTES) if self._stripes else pace))
        self._ready.set()

    async def messages(self) -> AsyncIterator[bytes]:
        """Yield the encoded chunks of one stream."""
        await self._ready.wait()
        while self.read_error is None:
            self._grow()
            try:
                data = next(self._chunks, None)
            except OSError as error:
                self.read_error = error
                self.abort()
                return
            if data is None:
                return
            offset, size = self._offset, len(data)
            self._offset += size
            yield encode_upload_chunk(offset, data)
            self._moved(size)

    def open_stripes(self, num_streams: int) -> None:
        """Request stripes until there are ``num_streams`` streams, or as many as there are chunks left."""
        if self._channel is not None:
            num_chunks = (self._num_bytes - self._offset) // UPLOAD_CHUNK_BYTES
            while 1 + len(self._stripes) < min(num_streams, num_chunks, self._channel.estimate.max_upload_streams):
                self._stripes.append(asyncio.create_task(self._send_stripe(self._channel, len(self._stripes))))

    async def close(self, *, succeeded: bool) -> None:
        """End the stripes, and keep the connections that the next upload is expected to need."""
        started = self.started
        self._ready.set()  # gRPC keeps waiting for the messages of a call that has failed
        for stripe in self._stripes:
            stripe.cancel()
        if self._channel is None:
            return
        estimate = self._channel.estimate
        if not succeeded:
            estimate.upload_streams = 1
        elif started:
            estimate.record_upload(self._offset - self._start[0], time.monotonic() - self._start[1])
        if self._num_refused:
            estimate.upload_streams = min(estimate.plan_upload(), self._num_streams)
        await self._channel.close_stripe_connections(estimate.plan_upload() - 1)

    def _grow(self) -> None:
        """Add stripes if the bytes that the server has certainly received show that the windows are full."""
        if self._channel is None or self._num_streams <= len(self._stripes):  # a stripe is pending or was refused
            return
        offset, since = self._changed
        received = self._offset - offset - self._num_streams * IN_FLIGHT_BYTES
        windows = self._channel.estimate.count_windows(received, time.monotonic() - since, UPLOAD_WINDOW_BYTES)
        remaining = (self._num_bytes - self._offset) / UPLOAD_WINDOW_BYTES
        if self._num_streams <= windows < remaining / CONNECT_ROUND_TRIPS:
            self.open_stripes(GROWTH * self._num_streams)

    async def _send_stripe(self, channel: AdaptiveChannel, index: int) -> None:
        admitted = False
        with suppress(grpc.aio.UsageError):  # the channel is closed, which also ends the main stream
            connection: Any = channel.open_stripe_connection(index)  # the type stubs lack calls without an iterator
            call = connection.stream_stream(UPLOAD_STRIPE)(metadata=self.metadata)
            try:
                if await call.read() is grpc.aio.EOF:  # type: ignore[attr-defined]  # missing from the type stubs
                    self._num_refused += 1
                    return
                admitted, self._changed = True, (self._offset, time.monotonic())
                self._num_streams += 1
                async for message in self.messages():
                    await call.write(message)
                await call.done_writing()
                if await call.code() is grpc.StatusCode.OK:
                    return
            except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
                if not admitted:
                    self._num_refused += 1
                    if await call.code() in _UNSUPPORTED:
                        channel.estimate.max_upload_streams = 1
                    return
            finally:
                call.cancel()
            await asyncio.sleep(VERDICT_SECONDS)
            self.abort()  # a chunk is lost, so the upload must resume from the server's offset


@asynccontextmanager
async def open_upload(
    channel: grpc.aio.Channel | None, num_bytes: int, read: ChunkReader, moved: Callable[[int], None]
) -> AsyncIterator[UploadSender]:
    """Yield the sender of an upload whose main call uses ``channel``. One upload per channel is striped at a time.

    Args:
        read: Reads the content, given an offset and a function that returns each chunk's size.
        moved: Called with the size of each sent chunk.
    """
    large = num_bytes > IN_FLIGHT_BYTES
    striped = channel if isinstance(channel, AdaptiveChannel) and large and not channel.striping else None
    sender, succeeded = UploadSender(striped, num_bytes, read, moved), False
    if striped:
        striped.striping = True
        sender.open_stripes(striped.estimate.plan_upload())
    try:
        yield sender
        succeeded = True
    finally:
        if striped:
            striped.striping = False
        await sender.close(succeeded=succeeded)
