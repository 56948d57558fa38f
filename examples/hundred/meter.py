"""Measure the time, traffic and memory of a local federation's rounds."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Mapping
from contextlib import closing, suppress
from dataclasses import dataclass

import psutil

CHUNK_BYTES = 1 << 18
SAMPLE_SECONDS = 0.25


class CountingProxy:
    """Forwards loopback connections to the server's ``port``, and counts their bytes as a network would see them."""

    def __init__(self, port: int) -> None:
        self._port, self._listener = port, socket.create_server(("127.0.0.1", 0), backlog=256)
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.num_bytes = {"up": 0, "down": 0}

    def close(self) -> None:
        """Stop listening."""
        self._listener.close()

    async def serve(self) -> None:
        """Forward connections until cancelled."""
        self._listener.setblocking(False)
        async with asyncio.TaskGroup() as connections:
            while True:
                site, _ = await asyncio.get_running_loop().sock_accept(self._listener)
                connections.create_task(self._forward(site))

    async def _forward(self, site: socket.socket) -> None:
        with closing(site), socket.socket() as server, suppress(OSError):
            server.setblocking(False)
            await asyncio.get_running_loop().sock_connect(server, ("127.0.0.1", self._port))
            await asyncio.gather(self._copy(site, server, "up"), self._copy(server, site, "down"))

    async def _copy(self, source: socket.socket, target: socket.socket, direction: str) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := await loop.sock_recv(source, CHUNK_BYTES):
                self.num_bytes[direction] += len(data)
                await loop.sock_sendall(target, data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


@dataclass(frozen=True, slots=True)
class RoundCost:
    """The cost of one round. Traffic is that of all sites, and memory is the peak resident size."""

    seconds: float
    server_cpu_seconds: float
    sites_cpu_seconds: float
    up_bytes: float
    down_bytes: float
    server_memory_bytes: int
    sites_memory_bytes: int


class Meter:
    """Divides the resources that a federation uses into rounds. ``pids`` names the server and the hosts."""

    def __init__(self, pids: Mapping[str, int], proxy: CountingProxy) -> None:
        self._server, self._proxy = psutil.Process(pids["server"]), proxy
        self._hosts = [psutil.Process(pid) for name, pid in pids.items() if name != "server"]
        self._totals, self._server_peak, self._sites_peak = self._read_totals(), 0, 0

    async def watch_memory(self) -> None:
        """Sample the memory until cancelled."""
        while True:
            self._sample_memory()
            await asyncio.sleep(SAMPLE_SECONDS)

    def end_round(self) -> RoundCost:
        """Return the cost since the previous call, or since the meter was created."""
        self._sample_memory()
        before, self._totals = self._totals, self._read_totals()
        used = {name: total - before[name] for name, total in self._totals.items()}
        cost = RoundCost(**used, server_memory_bytes=self._server_peak, sites_memory_bytes=self._sites_peak)
        self._server_peak = self._sites_peak = 0
        return cost

    def _sample_memory(self) -> None:
        self._server_peak = max(self._server_peak, self._server.memory_info().rss)
        self._sites_peak = max(self._sites_peak, sum(host.memory_info().rss for host in self._hosts))

    def _read_totals(self) -> dict[str, float]:
        return {
            "seconds": time.monotonic(),
            "server_cpu_seconds": sum(self._server.cpu_times()[:2]),
            "sites_cpu_seconds": sum(sum(host.cpu_times()[:2]) for host in self._hosts),
            "up_bytes": self._proxy.num_bytes["up"],
            "down_bytes": self._proxy.num_bytes["down"],
        }
