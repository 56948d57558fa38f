"""Copy bytes between a WebSocket and a stream, as both ends of the tunnel do."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Coroutine
from concurrent.futures import Future
from functools import cache
from typing import Any, Final, TypeVar

from websockets.asyncio.connection import Connection

T = TypeVar("T")

CHUNK_BYTES: Final = 128 << 10
STALL_SECONDS: Final = 120.0  # for the receiver to take one chunk; gRPC's keepalive has given up by then

# The library would log each connection, and each port scan with a traceback.
_SILENT = logging.Logger(__name__)
_SILENT.disabled = True

# A connection buffers a few chunks in each direction. Pings can wait behind data on a slow link, so an unanswered one
# closes nothing: gRPC detects a dead connection. Ciphertext does not compress.
OPTIONS: Final[dict[str, Any]] = {
    "compression": None,
    "logger": _SILENT,
    "max_queue": 4,
    "max_size": CHUNK_BYTES,
    "ping_timeout": None,
    "write_limit": CHUNK_BYTES,
}


def run_in_background(coroutine: Coroutine[Any, Any, T]) -> Future[T]:
    """Run a coroutine in the tunnels' thread. gRPC's pings must get through while the caller's event loop is busy."""
    return asyncio.run_coroutine_threadsafe(coroutine, _start_loop(os.getpid()))


@cache
def _start_loop(_pid: int) -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="tunnel", daemon=True).start()
    return loop


async def pipe(websocket: Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy in both directions until either side closes, fails or stalls. The caller closes both."""

    async def send() -> None:
        while data := await reader.read(CHUNK_BYTES):
            async with asyncio.timeout(STALL_SECONDS):
                await websocket.send(data)

    async def receive() -> None:
        while True:
            writer.write(await websocket.recv(decode=False))
            async with asyncio.timeout(STALL_SECONDS):
                await writer.drain()

    tasks = [asyncio.create_task(send()), asyncio.create_task(receive())]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        if any(isinstance(end, TimeoutError) for end in await asyncio.gather(*tasks, return_exceptions=True)):
            writer.transport.abort()  # closing would wait for the stalled receiver
            websocket.transport.abort()
