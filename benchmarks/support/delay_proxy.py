"""A loopback TCP proxy that adds a round-trip time and, optionally, a bandwidth."""

from __future__ import annotations

import asyncio
import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection

FAST_BLOCK_BYTES = 256 << 10
SLOW_BLOCK_BYTES = 4 << 10
BLOCKS_IN_FLIGHT = 1024
QUEUE_SECONDS = 0.05  # a shared link accepts data this far ahead of sending it


class SharedLink:
    """One direction of a link whose bandwidth all connections share."""

    def __init__(self, bits_per_second: float) -> None:
        self._free_at = 0.0
        self.set_bandwidth(bits_per_second)

    def set_bandwidth(self, bits_per_second: float) -> None:
        """Set the bandwidth for all further blocks."""
        self.block_bytes = int(min(FAST_BLOCK_BYTES, max(SLOW_BLOCK_BYTES, bits_per_second / 8 * 0.005)))
        self._seconds_per_byte = 8 / bits_per_second

    def send(self, num_bytes: int, now: float) -> float:
        """Queue a block, and return the time at which it has left."""
        self._free_at = max(self._free_at, now) + num_bytes * self._seconds_per_byte
        return self._free_at


@contextmanager
def delay_proxy(
    target_port: int, round_trip_seconds: float, bits_per_second: float | None = None, *, shared: bool = False
) -> Iterator[int]:
    """Forward to a loopback port from a separate process, and yield the proxy's port.

    The bandwidth applies to each connection, or with ``shared`` to their sum.
    """
    with _start(target_port, round_trip_seconds, bits_per_second, shared) as pipe:
        yield pipe.recv()


@contextmanager
def adjustable_proxy(
    target_port: int, round_trip_seconds: float, bits_per_second: float
) -> Iterator[tuple[int, Callable[[float], None]]]:
    """Like ``delay_proxy`` with ``shared``, but also yield a function that changes the bandwidth."""
    with _start(target_port, round_trip_seconds, bits_per_second, True) as pipe:
        yield pipe.recv(), pipe.send


@contextmanager
def _start(
    target_port: int, round_trip_seconds: float, bits_per_second: float | None, shared: bool
) -> Iterator[Connection]:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(
        target=_serve, args=(theirs, target_port, round_trip_seconds / 2, bits_per_second, shared)
    )
    process.start()
    theirs.close()
    try:
        yield ours
    finally:
        process.kill()
        process.join()


def _serve(
    parent: Connection, target_port: int, delay_seconds: float, bits_per_second: float | None, shared: bool
) -> None:
    up, down = (SharedLink(bits_per_second) if shared and bits_per_second else None for _ in range(2))

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, link: SharedLink | None) -> None:
        loop, in_flight = asyncio.get_running_loop(), asyncio.Queue[tuple[float, bytes]](BLOCKS_IN_FLIGHT)

        async def read() -> None:
            with suppress(OSError):
                while link and (data := await reader.read(link.block_bytes)):
                    sent = link.send(len(data), loop.time())
                    await in_flight.put((sent + delay_seconds, data))
                    await asyncio.sleep(sent - QUEUE_SECONDS - loop.time())
                while data := await reader.read(SLOW_BLOCK_BYTES if bits_per_second else FAST_BLOCK_BYTES):
                    if bits_per_second:
                        await asyncio.sleep(8 * len(data) / bits_per_second)
                    await in_flight.put((loop.time() + delay_seconds, data))
            await in_flight.put((0.0, b""))

        reading = asyncio.create_task(read())
        with suppress(OSError):
            while (block := await in_flight.get())[1]:
                await asyncio.sleep(block[0] - loop.time())
                writer.write(block[1])
                await writer.drain()
        reading.cancel()
        writer.close()

    async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target_port, limit=FAST_BLOCK_BYTES)
        await asyncio.gather(forward(reader, far_writer, up), forward(far_reader, writer, down))

    def adjust(up: SharedLink, down: SharedLink) -> None:
        try:
            bandwidth = parent.recv()
        except EOFError:  # the benchmark was killed
            raise SystemExit from None
        up.set_bandwidth(bandwidth)
        down.set_bandwidth(bandwidth)

    async def serve() -> None:
        if up and down:
            asyncio.get_running_loop().add_reader(parent.fileno(), adjust, up, down)
        server = await asyncio.start_server(connect, "127.0.0.1", 0, limit=FAST_BLOCK_BYTES)
        parent.send(server.sockets[0].getsockname()[1])
        await server.serve_forever()

    asyncio.run(serve())
