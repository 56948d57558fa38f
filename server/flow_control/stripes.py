"""Merging of the streams of a striped upload (see ``protos.striping``) into one sequence of chunks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass

from ...errors import ConnectionFailed, CorruptTransfer, FoedusError, ProtocolError
from ...protos.chunks import ChunkView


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
