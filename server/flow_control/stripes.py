"""Merging of the streams of a striped upload (see ``protos.striping``) into one sequence of chunks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

from ...errors import ConnectionFailed, CorruptTransfer, FoedusError, ProtocolError
from ...protos.chunks import ChunkView


class StripeMerger:
    """Orders the chunks of several streams by offset. A stream is not read while its latest chunk waits.

    Attributes:
        claimed: Whether the upload's main stream has arrived. Its stripes may arrive first.
        num_users: The number of calls that refer to this merger.
    """

    def __init__(self) -> None:
        self.claimed, self.num_users = False, 0
        self._waiting: dict[int, tuple[ChunkView, asyncio.Event, Callable[[], None]]] = {}  # by offset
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
                chunk, resume, on_merged = self._waiting.pop(offset)
                on_merged()
                resume.set()
                yield chunk
                offset += len(chunk.data)
                continue
            if self._failure is not None:
                raise self._failure
            if not self._readers:
                return
            if min(self._waiting, default=offset) < offset:
                raise ProtocolError(f"file transfer: a chunk starts at byte {min(self._waiting)}, expected {offset}")
            if len(self._waiting) == len(self._readers):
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
        async for chunk in messages:
            if not isinstance(chunk, ChunkView):
                raise ProtocolError("file transfer: expected only chunks after the header")
            if chunk.offset in self._waiting:
                raise ProtocolError(f"file transfer: two chunks start at byte {chunk.offset}")
            resume = asyncio.Event()
            self._waiting[chunk.offset] = chunk, resume, on_merged
            del chunk  # do not keep it during the next read
            self._changed.set()
            await resume.wait()

    def _remove(self, reader: asyncio.Task[None]) -> None:
        self._readers.discard(reader)
        error = None if reader.cancelled() else reader.exception()
        if isinstance(error, FoedusError):
            self._failure = error
        elif error is not None or reader.cancelled():
            self._failure = self._failure or ConnectionFailed("file transfer: one of its connections was lost")
        self._changed.set()
