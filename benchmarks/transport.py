"""Benchmark the round time of a task that only transfers data.

foedus runs as server and site processes with mutual TLS and durable state. The baseline is a bare grpc.aio echo of the
same bytes with the same processes and TLS. If ``flwr`` is installed, Flower's deployment engine runs too, without TLS
and with in-memory state. The cost of worker processes is measured against sites that run their task in a thread.
Flower's memory is that of its SuperLink and ServerApp together.

    python benchmarks/transport.py --sites 4 --mb 25 --rounds 5 --page docs/results/performance.md
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import platform
import statistics
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
from foedus.protos.channel import CHUNK_BYTES, SERVER_OPTIONS, secure_channel
from foedus.simulations.local import free_port
from support.certificates import Certificates
from support.charts import draw_bars
from support.flower import time_flower_rounds
from support.report import make_parser, print_json
from support.rounds import RoundTimes, status_mb, time_foedus_rounds

ECHO = "/bench.Echo/Stream"


def time_echo_rounds(sites: int, mb: float, rounds: int) -> RoundTimes:
    """Time a gRPC echo of the same bytes, with one client process per site and mutual TLS."""
    certificates, port, context = Certificates.create(), free_port(), multiprocessing.get_context("spawn")
    ready, stop = context.Event(), context.Event()
    server = context.Process(target=_serve_echo, args=(port, certificates, ready, stop))
    server.start()
    barrier = context.Barrier(sites + 1)
    clients = [
        context.Process(target=_echo_client, args=(port, certificates, int(mb * 1e6), rounds, barrier))
        for _ in range(sites)
    ]
    try:
        assert ready.wait(60)
        for client in clients:
            client.start()
        seconds = []
        for _ in range(rounds):
            barrier.wait(120)
            started = time.perf_counter()
            barrier.wait(600)
            seconds.append(time.perf_counter() - started)
        peak = status_mb(server.pid, "VmHWM")
    finally:
        stop.set()
        for process in [*clients, server]:
            process.join(20)
    return RoundTimes(seconds, peak_mb=peak)


def _serve_echo(port: int, certificates: Certificates, ready: Any, stop: Any) -> None:
    async def echo(requests: AsyncIterator[bytes], _context: Any) -> AsyncIterator[bytes]:
        async for data in requests:
            yield data

    async def serve() -> None:
        server = grpc.aio.server(options=list(SERVER_OPTIONS))
        handlers = {"Stream": grpc.stream_stream_rpc_method_handler(echo)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench.Echo", handlers),))
        server.add_secure_port(f"127.0.0.1:{port}", certificates.for_server())
        await server.start()
        ready.set()
        await asyncio.to_thread(stop.wait)
        await server.stop(1)

    asyncio.run(serve())


def _echo_client(port: int, certificates: Certificates, num_bytes: int, rounds: int, barrier: Any) -> None:
    authority, (key, certificate) = certificates.authority, certificates.site
    block = os.urandom(min(CHUNK_BYTES, num_bytes))

    async def messages() -> AsyncIterator[bytes]:
        left = num_bytes
        while left > 0:
            yield block[:left] if left < len(block) else block
            left -= len(block)

    async def exchange() -> None:
        channel = secure_channel(f"127.0.0.1:{port}", authority_pem=authority, key_pem=key, certificate_pem=certificate)
        stub = channel.stream_stream(ECHO)
        await channel.channel_ready()
        for _ in range(rounds):
            barrier.wait(600)
            async for _data in stub(messages()):
                pass
            barrier.wait(600)
        await channel.close(None)

    asyncio.run(exchange())


def draw_chart(page: Path, row: dict[str, Any]) -> None:
    """Draw the round time and the server's memory beside those of Flower and of the echo."""
    seconds = {"foedus": row["seconds"], "Flower": row["peer_seconds"], "gRPC echo": row["limit_seconds"]}
    panels = {
        f"Seconds per round ({row['name']})": {
            "": {name: one and float(f"{one:.2g}") for name, one in seconds.items()}
        },
        "Peak server memory (MB)": {"": {"foedus": round(row["peak_mb"]), "Flower": row["peer_peak_mb"]}},
    }
    draw_bars(page.with_name("round-time.svg"), panels, ".4g")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--sites", type=int, default=4, help="number of sites")
    parser.add_argument("--mb", type=float, default=25.0, help="model size in MB")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per measurement")
    parser.add_argument("--repeats", type=int, default=3, help="number of interleaved measurements")
    parser.add_argument("--without-peer", action="store_true", help="skip Flower")
    options = parser.parse_args()
    rows = []
    for mb in sorted({0.0001, options.mb}):
        ours, threads, baselines = [], [], []
        for _ in range(options.repeats):
            ours.append(time_foedus_rounds(options.sites, mb, options.rounds))
            threads.append(time_foedus_rounds(options.sites, mb, options.rounds, isolate=False))
            baselines.append(time_echo_rounds(options.sites, mb, options.rounds))
        peer = (
            None if options.without_peer or mb < 0.01 else time_flower_rounds(options.sites, mb, min(options.rounds, 3))
        )
        seconds = statistics.median(m.median for m in ours)
        limit = statistics.median(m.median for m in baselines)
        rows.append(
            {
                "name": f"{options.sites} sites, {mb:g} MB" if mb >= 0.01 else f"{options.sites} sites, no payload",
                "seconds": round(seconds, 4),
                "limit_seconds": round(limit, 4),
                "ratio_to_limit": round(limit / seconds, 3),
                "worker_cost_ratio": round(seconds / statistics.median(m.median for m in threads), 3),
                "site_peak_mb": ours[0].site_peak_mb,
                "site_peak_mb_in_thread": threads[0].site_peak_mb,
                "peer": "flwr deployment engine" if peer else None,
                "peer_seconds": peer["s_per_round"] if peer else None,
                "ratio_to_peer": round(peer["s_per_round"] / seconds, 1) if peer else None,
                "peak_mb": max(m.peak_mb for m in ours if m.peak_mb),
                "idle_mb": ours[0].idle_mb,
                "peer_peak_mb": peer["both_peak_mb"] if peer else None,
            }
        )
    if options.page:
        draw_chart(options.page, rows[-1])
    if options.json:
        machine = {"cpus": os.cpu_count(), "platform": platform.platform(), "python": platform.python_version()}
        print_json("transport", {"sites": options.sites, "mb": options.mb, "rounds": options.rounds}, machine, rows)
        return
    for row in rows:
        print(
            f"{row['name']}: {row['seconds'] * 1000:.0f} ms a round, bare echo {row['limit_seconds'] * 1000:.0f} ms "
            f"({row['ratio_to_limit']:.0%} of its speed), server peak {row['peak_mb']} MB (idle {row['idle_mb']}), "
            f"{row['worker_cost_ratio']} times a round without worker processes, site peak {row['site_peak_mb']} MB "
            f"(without: {row['site_peak_mb_in_thread']})"
            + (f", Flower {row['ratio_to_peer']} times slower, {row['peer_peak_mb']} MB" if row["peer"] else "")
        )


if __name__ == "__main__":
    main()
