"""Admission of uploads and their stripes to the server's memory budget.

The streams of a striped upload (see ``protos.striping``) are merged into one sequence of chunks.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Hashable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from ...errors import ConnectionFailed, CorruptTransfer, FoedusError, ProtocolError, RateLimited
from ...protos.chunks import ChunkView
from ...protos.incoming import STALL_SECONDS, receive_chunks
from .budget import Reservation, TransferBudget

PROGRESS_SECONDS: Final = 0.5  # interval at which waiting for memory counts as progress

M = TypeVar("M")


@dataclass(frozen=True, slots=True)
class UploadSource:
    """An upload's authenticated caller, and the token that its stripes carry ("" if it has none)."""

    caller: Hashable
    token: str = ""


class Transfers:
    """The transfers in progress at a server, within ``memory_bytes``."""

    def __init__(self, memory_bytes: int) -> None:
        self.budget = TransferBudget(memory_bytes)
        self._mergers: dict[UploadSource, StripeMerger] = {}

    @asynccontextmanager
    async def admit(
        self,
        source: UploadSource,
        on_wait: Callable[[], None] | None,
        messages: AsyncIterator[ChunkView | M],
        offset: int,
        num_bytes: int,
    ) -> AsyncIterator[AsyncIterator[ChunkView]]:
        """Wait for memory, then provide the ``num_bytes`` from ``offset`` on. Ask the sender for them in the block.

        Args:
            on_wait: Called regularly during the wait, which must not count against the sender's deadline. None if the
                protocol lets the sender start unasked.

        Raises:
            RateLimited: The sender did not wait.
            ProtocolError: See ``receive_chunks`` and ``StripeMerger.merge``.
        """
        with self.budget.reserve_upload(source.caller, num_bytes) as reservation:
            if on_wait is None:
                await asyncio.shield(reservation.admitted)
            async with _wait_for_admission(reservation, messages, on_wait) as stream:
                if not source.token:
                    yield receive_chunks(stream, num_bytes)
                    return
                with self._use_merger(source) as merger:
                    if merger.claimed:
                        raise ProtocolError("file transfer: another upload has the same token")
                    merger.claimed = True
                    merger.add(stream)
                    try:
                        yield receive_chunks(merger.merge(offset), num_bytes)
                    finally:
                        merger.close()

    async def serve_stripe(
        self, source: UploadSource, messages: AsyncIterator[object], on_merged: Callable[[], None]
    ) -> AsyncGenerator[None, None]:
        """Yield once if the stripe is admitted, then pass its chunks to its upload.

        Raises:
            ProtocolError: The stripe has no token, or its upload does not begin.
        """
        if not source.token:
            raise ProtocolError("file transfer: a stripe must carry the token of its upload")
        with self.budget.reserve_stripe(source.caller) as admitted:
            if not admitted:
                return
            with self._use_merger(source) as merger:
                reader = merger.add(messages, on_merged)
                try:
                    yield
                    while not (await asyncio.wait([reader], timeout=STALL_SECONDS))[0]:
                        if not merger.claimed:
                            raise ProtocolError(f"file transfer: no upload used this stripe for {STALL_SECONDS:g} s")
                finally:
                    reader.cancel()

    @contextmanager
    def _use_merger(self, source: UploadSource) -> Iterator[StripeMerger]:
        merger = self._mergers.setdefault(source, StripeMerger())
        merger.num_users += 1
        try:
            yield merger
        finally:
            merger.num_users -= 1
            if not merger.num_users:
                del self._mergers[source]


@asynccontextmanager
async def _wait_for_admission(
    reservation: Reservation, messages: AsyncIterator[M], on_wait: Callable[[], None] | None
) -> AsyncIterator[AsyncIterator[M]]:
    """Wait while reading the stream, so that a sender which does not wait cannot leave data in gRPC's buffers."""
    if on_wait is None or reservation.admitted.done():
        yield messages
        return

    async def read_first() -> M | None:
        return await anext(messages, None)

    async def read_all() -> AsyncIterator[M]:
        if (message := await reads.pop()) is not None:
            yield message
            async for message in messages:
                yield message

    reads = [asyncio.create_task(read_first())]  # emptied once it is awaited, which frees the first chunk
    try:
        while not reservation.admitted.done():
            if reads[0].done():
                raise RateLimited(
                    "the server's memory for transfers is in use, and the upload did not wait for its resume offset",
                    hint="retry the upload, or raise limits.transfer_memory_bytes",
                )
            on_wait()
            events: list[asyncio.Future[Any]] = [*reads, reservation.admitted]
            await asyncio.wait(events, timeout=PROGRESS_SECONDS, return_when=asyncio.FIRST_COMPLETED)
        yield read_all()
    finally:
        for read in reads:
            if not read.cancel() and not read.cancelled():
                read.exception()  # mark it as retrieved


@dataclass(frozen=True, slots=True)
class _WaitingChunk:
    chunk: ChunkView
    stream: object
    on_merged: Callable[[], None]
    merged: asyncio.Event


class StripeMerger:
    """Orders the chunks of several streams by offset. A stream is not read while two of its chunks wait.

    Reading one chunk ahead keeps a stream's window open while another stream is late.

    Attributes:
        claimed: Whether the upload's main stream has arrived. Its stripes may arrive first.
        num_users: The number of calls that refer to this merger.
    """

    def __init__(self) -> None:
        self.claimed, self.num_users = False, 0
        self._waiting: dict[int, _WaitingChunk] = {}  # by offset
        self._readers: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._failure: BaseException | None = None
        self._closed = False

    def add(self, messages: AsyncIterator[object], on_merged: Callable[[], None] = lambda: None) -> asyncio.Task[None]:
        """Start to read a stream. The task ends with the stream or the upload; cancelling it fails the upload."""
        reader = asyncio.create_task(self._read(messages, on_merged))
        reader.add_done_callback(self._remove)
        self._readers.add(reader)
        if self._closed:
            reader.cancel()
        return reader

    async def merge(self, offset: int) -> AsyncIterator[ChunkView]:
        """Yield the chunks from ``offset`` on, until all streams have ended.

        Raises:
            ProtocolError: A stream holds something other than chunks, or the chunks overlap.
            CorruptTransfer: No stream has the next chunk, as when one ended early.
            ConnectionFailed: A stream broke.
        """
        while True:
            if offset in self._waiting:
                waiting = self._waiting.pop(offset)
                waiting.on_merged()
                waiting.merged.set()
                yield waiting.chunk
                offset += len(waiting.chunk.data)
                continue
            if self._failure is not None:
                raise self._failure
            if not self._readers:
                return
            if min(self._waiting, default=offset) < offset:
                raise ProtocolError(f"file transfer: a chunk starts at byte {min(self._waiting)}, expected {offset}")
            if len({id(waiting.stream) for waiting in self._waiting.values()}) == len(self._readers):
                raise CorruptTransfer(f"file transfer: the chunk at byte {offset} is missing")
            self._changed.clear()
            await self._changed.wait()

    def close(self) -> None:
        """Stop reading all streams."""
        self._closed = True
        self._waiting.clear()
        for reader in self._readers:
            reader.cancel()

    async def _read(self, messages: AsyncIterator[object], on_merged: Callable[[], None]) -> None:
        merged: list[asyncio.Event] = []  # of this stream's chunks that may still be waiting
        async for chunk in messages:
            if not isinstance(chunk, ChunkView):
                raise ProtocolError("file transfer: expected only chunks after the header")
            if chunk.offset in self._waiting:
                raise ProtocolError(f"file transfer: two chunks start at byte {chunk.offset}")
            merged.append(asyncio.Event())
            self._waiting[chunk.offset] = _WaitingChunk(chunk, messages, on_merged, merged[-1])
            self._changed.set()
            if len(merged) > 1:
                await merged.pop(0).wait()
        for event in merged:  # the stream's memory stays reserved until then
            await event.wait()

    def _remove(self, reader: asyncio.Task[None]) -> None:
        self._readers.discard(reader)
        error = None if reader.cancelled() else reader.exception()
        if isinstance(error, FoedusError):
            self._failure = error
        elif error is not None or reader.cancelled():
            self._failure = self._failure or ConnectionFailed("file transfer: one of its connections was lost")
        self._changed.set()
