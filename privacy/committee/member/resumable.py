"""A link that outlives its connections."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from ....errors import AccessDenied, ConnectionFailed, FoedusError, NotFound, ProtocolError, StoreError
from .links import Frame, Link, open_pipe
from .replay import ReplayBuffer

# A peer that keeps breaking its link must not make this member exceed the server's rate limit.
RETRY_SECONDS: Final = 0.25
# Reconnecting cannot fix these. gRPC reports a dropped connection under several statuses.
PERMANENT_ERRORS: Final = (AccessDenied, NotFound, ProtocolError, StoreError)


class ResumableLink:
    """A ``Link`` that calls ``connect`` again whenever its connection breaks, and delivers every frame once.

    Both ends must use it, and a connection that one end replaces must break at the other. It has no timeout: its user
    sees an outage as silence, and sees neither acknowledgements nor repeated frames as progress.
    """

    def __init__(self, connect: Callable[[], Awaitable[Link]]) -> None:
        self._buffer = ReplayBuffer()
        self._changed = asyncio.Event()
        self._arrivals, self._inbox = open_pipe()
        self._failure: FoedusError = ConnectionFailed("the link was closed")
        self._running = asyncio.create_task(self._run(connect))
        self._running.add_done_callback(lambda _: self.close())

    async def send(self, frame: Frame) -> None:
        while not self._running.done():
            if self._buffer.has_room:
                self._buffer.add(frame)
                self._changed.set()
                return
            await self._wait_for_change()
        raise ConnectionFailed("the link was closed")

    async def receive(self) -> Frame:
        try:
            return await self._inbox.receive()
        except ConnectionFailed:
            raise self._failure from None

    def close(self) -> None:
        self._running.cancel()
        self._arrivals.close()
        self._changed.set()
        self._buffer = ReplayBuffer()  # frees the frames without waiting for the garbage collector

    async def _run(self, connect: Callable[[], Awaitable[Link]]) -> None:
        while True:
            try:
                await self._exchange(await connect())
            except PERMANENT_ERRORS as error:
                self._failure = error
                return
            except FoedusError:
                await asyncio.sleep(RETRY_SECONDS)
                self._buffer.resume()

    async def _exchange(self, connection: Link) -> None:
        writing = asyncio.create_task(self._write(connection))
        try:
            while True:
                frame = self._buffer.accept_packet(await connection.receive())
                if frame is not None:
                    await self._arrivals.send(frame)
                self._changed.set()
        finally:
            writing.cancel()
            connection.close()

    async def _write(self, connection: Link) -> None:
        with suppress(FoedusError):  # the reader reports the break, after the packets that preceded it
            while True:
                packet = self._buffer.take_packet()
                if packet is None:
                    await self._wait_for_change()
                else:
                    self._changed.set()
                    await connection.send(packet)

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
