"""Count the bytes of compressed runs between real processes that train on Fashion-MNIST.

Each site reaches the server through a proxy that counts TCP payload, so the figures include TLS, control messages and
the messages of secure aggregation.

    python benchmarks/slow_links.py --sites 5 --rounds 60
"""

from __future__ import annotations

import asyncio
import platform
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from foedus.plan import Plan
from foedus.simulations.local import OPEN_POLICY, LocalFederation
from support import dense_network
from support.opt_outs import PLAIN_PLAN
from support.report import make_parser, make_row, print_json, publish, table

CASES: dict[str, dict[str, Any]] = {
    "uncompressed": {},
    "top-k, int8 down": {"compression": {"name": "top-k", "download": "int8"}},
    "masks": {"protection": "masks"},
    "masks, bf16": {"protection": "masks", "compression": {"name": "bf16"}},
    "masks, int8, int8 down": {"protection": "masks", "compression": {"name": "int8", "download": "int8"}},
    "masks, random-k, int8 down": {"protection": "masks", "compression": {"name": "random-k", "download": "int8"}},
}


async def measure(folder: Path, data: str, sites: int, rounds: int) -> list[dict[str, Any]]:
    """Run every case in one federation."""
    counts, rows = {"up": 0, "down": 0}, []
    with LocalFederation(folder, policy=OPEN_POLICY) as federation:

        async def pump(way: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(OSError):
                while chunk := await reader.read(1 << 16):
                    counts[way] += len(chunk)
                    writer.write(chunk)
                    await writer.drain()
            writer.close()

        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            from_server, to_server = await asyncio.open_connection("127.0.0.1", federation.port)
            with suppress(asyncio.CancelledError):  # at exit
                await asyncio.gather(pump("up", reader, to_server), pump("down", from_server, writer))

        proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
        await asyncio.to_thread(start, federation, proxy.sockets[0].getsockname()[1], data, sites)
        for name, keys in CASES.items():
            counts.update(up=0, down=0)
            accuracy = await asyncio.to_thread(run, federation, keys, sites, rounds)
            rows.append(make_row(name, accuracy=accuracy, up_mb=counts["up"] / 1e6, down_mb=counts["down"] / 1e6))
        proxy.close()
    return rows


def start(federation: LocalFederation, port: int, data: str, sites: int) -> None:
    """Start the server, and sites that connect to ``port``."""
    federation.start_server()
    for index, path in enumerate(dense_network.write_shards(federation.folder, data, sites)):
        home = federation.add_site(f"site-{index}", f"{dense_network.__file__}:make_task", {"data": str(path)})
        home.config.write_text(home.config.read_text().replace(f":{federation.port}", f":{port}"))
        federation.start_site(f"site-{index}")
    federation.sign_roster()


def run(federation: LocalFederation, keys: dict[str, Any], sites: int, rounds: int) -> float:
    """Run one case and return its final accuracy."""
    values = {**PLAIN_PLAN, "name": "links", "task": "dense", "rounds": rounds, "cohort": {"minimum": sites}}
    values |= {"training": {"steps": 20, "batch_size": 32, "learning_rate": 0.1}}
    plan = Plan.model_validate(values | {"evaluation": {"metric": "accuracy", "every": rounds}} | keys)
    initial = dense_network.make_task(str(federation.folder / "0.npz")).initial(0)
    done = federation.wait(federation.submit(plan, initial), seconds=3600)
    if done.state != "finished":
        raise SystemExit(f"the run is {done.state}: {done.reason}")
    return float(done.rounds[-1].evaluation_metrics["accuracy"])


def main() -> None:
    parser = make_parser(__doc__, page=True)
    parser.add_argument("--data", default="fashion-mnist", help="an image dataset of foedus.simulations")
    parser.add_argument("--sites", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=60)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        rows = asyncio.run(measure(Path(folder), options.data, options.sites, options.rounds))
    cells = [(row["name"], f"{row['accuracy']:.3f}", f"{row['up_mb']:.1f}", f"{row['down_mb']:.1f}") for row in rows]
    publish(options, "slow-links", table(("Case", "Accuracy", "MB up", "MB down"), cells))
    if options.json:
        params = {"data": options.data, "sites": options.sites, "rounds": options.rounds}
        print_json("slow_links", params, {"machine": platform.machine()}, rows)


if __name__ == "__main__":
    main()
