"""Links, which carry opaque frames between two members, and their in-memory form."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import dataclass, field
from typing import Final, Protocol

from ....errors import ConnectionFailed, ProtocolError
from ....protos.chunks import ChunkView, encode_upload_chunk
from ....protos.incoming import receive_next
from ....protos.v1 import committee_pb2

FRAME_DATA_BYTES: Final = 256 << 10  # message bytes in a full frame
LARGE_FRAME_DATA_BYTES: Final = 1 << 20  # the same on fast links, where the cost is in the number of frames
MAX_FRAME_BYTES: Final = LARGE_FRAME_DATA_BYTES + 64
PIPE_FRAMES: Final = 4  # frames that a pipe holds in each direction

Frame = bytes | memoryview
LinkMessages = AsyncIterator[ChunkView | committee_pb2.LinkMessage]


class Link(Protocol):
    """An ordered stream of frames in both directions, with back-pressure. It is neither private nor authentic."""

    async def send(self, frame: Frame) -> None:
        """Send a frame, waiting while the link is full. Raise a FoedusError if the link is broken."""
        ...

    async def receive(self) -> Frame:
        """Return the next frame. Raise a FoedusError if the link is broken and has no more frames."""
        ...

    def close(self) -> None:
        """Break the link. Idempotent."""
        ...


@dataclass(slots=True)
class _Direction:
    frames: deque[Frame] = field(default_factory=deque)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    closed: bool = False

    async def wait(self) -> None:
        if self.closed:
            raise ConnectionFailed("the link was closed")
        self.changed.clear()
        await self.changed.wait()


@dataclass(frozen=True, slots=True)
class PipeEnd:
    """One end of an in-memory ``Link``; see ``open_pipe``."""

    _outgoing: _Direction
    _incoming: _Direction

    async def send(self, frame: Frame) -> None:
        while self._outgoing.closed or len(self._outgoing.frames) >= PIPE_FRAMES:
            await self._outgoing.wait()
        self._outgoing.frames.append(frame)
        self._outgoing.changed.set()

    async def receive(self) -> Frame:
        while not self._incoming.frames:
            await self._incoming.wait()
        self._incoming.changed.set()
        return self._incoming.frames.popleft()

    def close(self) -> None:
        for direction in (self._outgoing, self._incoming):
            direction.closed = True
            direction.changed.set()

    @property
    def is_closed(self) -> bool:
        """Whether either end has closed the link."""
        return self._outgoing.closed

    def abort(self) -> None:
        """Close the link and drop its frames, which a stalled call would otherwise keep in memory."""
        self.close()
        self._outgoing.frames.clear()
        self._incoming.frames.clear()


def open_pipe() -> tuple[PipeEnd, PipeEnd]:
    """Return the two ends of a new in-memory link."""
    forward, backward = _Direction(), _Direction()
    return PipeEnd(forward, backward), PipeEnd(backward, forward)


async def read_link_header(messages: LinkMessages) -> committee_pb2.LinkHeader:
    """Read the first message of a ``Committee.Link`` call, or raise ProtocolError."""
    first = await receive_next(messages)
    if first is None or isinstance(first, ChunkView) or not first.HasField("header"):
        raise ProtocolError("a committee link must begin with its header")
    return first.header


def read_frame(message: ChunkView | committee_pb2.LinkMessage) -> Frame:
    """Return the frame in a message of a ``Committee.Link`` call, or raise ProtocolError."""
    if not isinstance(message, ChunkView) or not 0 < len(message.data) <= MAX_FRAME_BYTES:
        raise ProtocolError(f"a committee link must carry only frames of 1 to {MAX_FRAME_BYTES} bytes")
    return message.data


async def serve_link(messages: LinkMessages, link: Link) -> AsyncGenerator[bytes, None]:
    """Connect an incoming ``Committee.Link`` call to a link, and yield the encoded replies until either side ends.

    A full link stops the reading of the call, so gRPC's flow control slows down this one stream at its sender.

    Raises:
        ProtocolError: The caller sent something other than a frame.
    """

    async def forward() -> None:
        try:
            async for message in messages:
                await link.send(read_frame(message))
        finally:
            link.close()

    forwarding = asyncio.create_task(forward())
    try:
        while True:
            try:
                frame = await link.receive()
            except ConnectionFailed:
                break
            yield encode_upload_chunk(0, frame)
    finally:
        link.close()
        forwarding.cancel()
        (error,) = await asyncio.gather(forwarding, return_exceptions=True)
    if isinstance(error, ProtocolError):
        raise error
