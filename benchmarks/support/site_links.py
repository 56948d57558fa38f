"""Loopback proxies that put each site behind its own link. The links lose nothing and have no slow start."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress

SERVER = "server"
QUEUE_SECONDS = 0.05  # a link accepts data this far ahead of sending it
_BLOCK_BYTES = 128 << 10


class SharedLink:
    """One direction of a link whose bandwidth all connections share."""

    def __init__(self, bits_per_second: float) -> None:
        self._free_at = 0.0
        self._seconds_per_byte = 8 / bits_per_second

    def send(self, num_bytes: int, now: float) -> float:
        """Queue a block, and return the time at which it has left."""
        self._free_at = max(self._free_at, now) + num_bytes * self._seconds_per_byte
        return self._free_at


class SiteLinks:
    """Links with a bandwidth for each party and direction, and the same round-trip time between any two parties."""

    def __init__(self, mbit: float, round_trip_seconds: float, server_mbit: float) -> None:
        self._delay = round_trip_seconds / 2
        self._links = defaultdict[tuple[str, str], SharedLink](lambda: SharedLink(mbit * 1e6))
        self._links |= {(SERVER, way): SharedLink(server_mbit * 1e6) for way in ("up", "down")}
        self._sent = defaultdict[str, list[tuple[float, int]]](list)
        self._open = defaultdict[str, list[asyncio.StreamWriter]](list)
        self._tasks: list[asyncio.Task[None] | None] = []  # the loop holds only weak references
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()

    def add(self, listener: str, port: int, find_caller: Callable[[int], str]) -> int:
        """Return the port of a new proxy for a party's port. ``find_caller`` names the owner of a source port."""

        async def connect(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._tasks.append(asyncio.current_task())
            with suppress(OSError):
                caller = find_caller(writer.get_extra_info("peername")[1])
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
                for name in (caller, listener):
                    self._open[name] += [writer, far_writer]
                await asyncio.gather(
                    self._carry(reader, far_writer, caller, listener), self._carry(far_reader, writer, listener, caller)
                )
            writer.close()

        server = asyncio.run_coroutine_threadsafe(asyncio.start_server(connect, "127.0.0.1", 0), self._loop).result()
        return int(server.sockets[0].getsockname()[1])

    def keep_resetting(self, sites: Sequence[str], seconds: float) -> None:
        """Close all connections of each site at this interval, as a firewall or a VPN does."""

        def reset(turn: int) -> None:
            for writer in self._open.pop(sites[turn % len(sites)], []):
                writer.transport.abort()
            self._loop.call_later(seconds / len(sites), reset, turn + 1)

        self._loop.call_soon_threadsafe(reset, 0)

    def count_sent(self, name: str, start: float, end: float) -> int:
        """Return the bytes that a party sent between two Unix times."""
        return sum(size for when, size in list(self._sent[name]) if start <= when < end)

    async def _carry(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str, target: str
    ) -> None:
        in_flight, now = asyncio.Queue[tuple[float, bytes]](), self._loop.time
        route = self._links[source, "up"], self._links[target, "down"]

        async def read() -> None:
            with suppress(OSError):
                while data := await reader.read(_BLOCK_BYTES):
                    self._sent[source].append((time.time(), len(data)))
                    sent = max(link.send(len(data), now()) for link in route)
                    in_flight.put_nowait((sent + self._delay, data))
                    if sent - now() > QUEUE_SECONDS:
                        await asyncio.sleep(sent - now() - QUEUE_SECONDS)
            in_flight.put_nowait((0.0, b""))

        reading = asyncio.create_task(read())
        with suppress(OSError):
            while True:
                due, data = await in_flight.get()
                if not data:
                    break
                if due > now():
                    await asyncio.sleep(due - now())
                writer.write(data)
                await writer.drain()
        reading.cancel()
        writer.close()
