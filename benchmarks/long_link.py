"""Time one site's uploads and downloads over a link with a long round trip.

A proxy on loopback adds the delay and shares an optional bandwidth among all connections. foedus runs real rounds, and
the site times its transfers. The baseline is bare grpc.aio with the same TLS and its default, automatic windows; it
discards the bytes. Times are medians after the first transfer on a connection, which only the JSON reports.

    python benchmarks/long_link.py --mb 100 --mbits 100 300 1000 0

foedus keeps fixed windows and opens further connections instead. Automatic windows apply to every stream of a
connection, and gRPC's Python API offers no quota that would hold them within the server's memory budget.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import platform
import statistics
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import grpc
from foedus.client_sdk.task_source import load_task
from foedus.plan import Cohort, Evaluation, LocalTraining, Plan
from foedus.protos.channel import CHUNK_BYTES, SERVER_NAME
from foedus.protos.v1 import operations_pb2, operations_pb2_grpc
from foedus.server.api.operator import ask
from foedus.simulations.local import LocalFederation
from support.certificates import Certificates
from support.delay_proxy import delay_proxy
from support.report import make_parser, print_json, print_table, table
from support.rounds import TASK, status_mb

Times = dict[str, list[float]]  # the seconds of each "upload" and "download"


def time_foedus(num_bytes: int, rounds: int, round_trip: float, rate: float | None) -> tuple[Times, float | None]:
    """Return the times of a site's transfers, and the server's peak memory in MB."""
    with tempfile.TemporaryDirectory(prefix="foedus-link-") as name, LocalFederation(Path(name)) as federation:
        (federation.folder / "task.py").write_text(TASK)
        entry, parameters = f"{federation.folder / 'task.py'}:make", {"num_values": num_bytes // 4, "bump": 1e-3}
        federation.start_server()
        home = federation.add_site("site", entry, parameters)
        with delay_proxy(federation.port, round_trip, rate, shared=True) as port:
            home.config.write_text(home.config.read_text().replace(f":{federation.port}", f":{port}"))
            federation.start_site("site")
            plan = Plan(
                name="link",
                task="echo",
                rounds=rounds,
                cohort=Cohort(minimum=1),
                training=LocalTraining(steps=1),
                evaluation=Evaluation(every=0),
            )
            run = federation.submit(plan, load_task(entry, parameters, federation.folder).initial(0))
            done = federation.wait(run, seconds=3600)
            assert done.state == "finished", done.reason
            times = ask(federation.operator, lambda stub: _read_timelines(stub, run, rounds))
            federation.terminate("site")
        return times, status_mb(federation.processes["server"].pid, "VmHWM")


async def _read_timelines(stub: operations_pb2_grpc.OperationsStub, run: str, rounds: int) -> Times:
    async with asyncio.timeout(60):
        while True:
            times: Times = {"upload": [], "download": []}
            async for batch in stub.ListSiteWork(
                operations_pb2.SiteWorkRequest(run=run, first_round=1, last_round=rounds)
            ):
                for activity in (activity for work in batch.work for activity in work.activities):
                    if activity.kind in times and activity.ended_unix_seconds:
                        times[activity.kind].append(activity.ended_unix_seconds - activity.started_unix_seconds)
            if len(times["upload"]) >= rounds:
                assert len(times["upload"]) == len(times["download"]) == rounds, "a transfer was repeated"
                return times
            await asyncio.sleep(0.2)


def time_bare(num_bytes: int, rounds: int, round_trip: float, rate: float | None) -> Times:
    """Return the times of bare gRPC transfers to and from another process."""
    certificates, context = Certificates.create(), multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    server = context.Process(target=_serve_bare, args=(theirs, certificates, num_bytes))
    server.start()
    theirs.close()

    async def transfer(port: int) -> Times:
        times: Times = {"upload": [], "download": []}
        options = [("grpc.ssl_target_name_override", SERVER_NAME)]
        async with grpc.aio.secure_channel(f"127.0.0.1:{port}", certificates.for_site(), options) as channel:
            await channel.channel_ready()
            for _ in range(rounds):
                started = time.perf_counter()
                async for _data in channel.unary_stream("/bench.Link/Download")(b""):
                    pass
                downloaded = time.perf_counter()
                await channel.stream_unary("/bench.Link/Upload")(_make_chunks(num_bytes))
                times["download"].append(downloaded - started)
                times["upload"].append(time.perf_counter() - downloaded)
        return times

    try:
        with delay_proxy(ours.recv(), round_trip, rate, shared=True) as port:
            return asyncio.run(transfer(port))
    finally:
        server.kill()
        server.join()


def _make_chunks(num_bytes: int) -> Iterator[bytes]:
    block = bytes(CHUNK_BYTES)
    for offset in range(0, num_bytes, CHUNK_BYTES):
        yield block[: num_bytes - offset]


def _serve_bare(parent: Connection, certificates: Certificates, num_bytes: int) -> None:
    async def upload(requests: AsyncIterator[bytes], _context: Any) -> bytes:
        async for _data in requests:
            pass
        return b""

    async def download(_request: bytes, _context: Any) -> AsyncIterator[bytes]:
        for data in _make_chunks(num_bytes):
            yield data

    async def serve() -> None:
        server = grpc.aio.server()
        handlers = {
            "Upload": grpc.stream_unary_rpc_method_handler(upload),
            "Download": grpc.unary_stream_rpc_method_handler(download),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("bench.Link", handlers),))
        port = server.add_secure_port("127.0.0.1:0", certificates.for_server())
        await server.start()
        parent.send(port)
        await server.wait_for_termination()

    asyncio.run(serve())


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--mb", type=float, default=100.0, help="model size in MB")
    parser.add_argument("--round-trip", type=float, default=100.0, help="round-trip time in milliseconds")
    parser.add_argument("--mbits", type=float, nargs="+", default=[100, 300, 1000, 0], help="Mbit/s; 0 for no limit")
    parser.add_argument("--rounds", type=int, default=4, help="transfers in each direction, at least 2")
    options = parser.parse_args()
    rows = []
    for mbits in options.mbits:
        link = (int(options.mb * 1e6), max(2, options.rounds), options.round_trip / 1000, mbits * 1e6 or None)
        (ours, peak_mb), bare = time_foedus(*link), time_bare(*link)
        for kind in ours:
            seconds, limit = statistics.median(ours[kind][1:]), statistics.median(bare[kind][1:])
            rows.append(
                {
                    "name": f"{kind}, {f'{mbits:g} Mbit/s' if mbits else 'no limit'}",
                    "seconds": round(seconds, 3),
                    "limit_seconds": round(limit, 3),
                    "ratio_to_limit": round(limit / seconds, 3),
                    "first_ratio_to_limit": round(bare[kind][0] / ours[kind][0], 3),
                    "peer": None,
                    "ratio_to_peer": None,
                    "peak_mb": peak_mb,
                }
            )
    by_name = {row["name"]: row for row in rows}
    links = dict.fromkeys(name.partition(", ")[2] for name in by_name)
    cells = [
        [link, f"{by_name[f'upload, {link}']['seconds']:.2f} s"]
        + [f"{by_name[f'{kind}, {link}']['ratio_to_limit']:.0%}" for kind in ("upload", "download")]
        for link in links
    ]
    header = ("Link", "Upload", "Upload speed / bare gRPC", "Download speed / bare gRPC")
    print_table(options, table(header, cells))
    if options.json:
        params = {"mb": options.mb, "round_trip_ms": options.round_trip, "rounds": options.rounds}
        print_json("long_link", params, {"cpus": os.cpu_count(), "platform": platform.platform()}, rows)


if __name__ == "__main__":
    main()
