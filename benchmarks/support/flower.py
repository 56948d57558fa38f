"""Apps on Flower's deployment engine, with a SuperLink and SuperNodes on loopback, or on its simulation engine.

Flower runs without TLS and with in-memory state. In the transport workload, each node adds its own constant to the
model, so that Flower's object store cannot deduplicate the replies.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from foedus.core.ray_start import quiet_ray_start
from foedus.simulations.local import free_port

LAYERS = 10

Route = Callable[[int, int], int]

PYPROJECT = """
[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[project]
name = "echoapp"
version = "1.0.0"
description = "echo"
license = "Apache-2.0"
dependencies = []

[tool.flwr.app]
publisher = "bench"
flwr-version-target = "1.42.0"

[tool.flwr.app.components]
serverapp = "echoapp.server_app:app"
clientapp = "echoapp.client_app:app"

[tool.flwr.app.config]
"""

CLIENT = """
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

app = ClientApp()


@app.train()
def train(msg: Message, context: Context) -> Message:
    arrays = msg.content["arrays"]
    if context.run_config["mode"] == "distinct":
        bump = (context.node_id % 997) / 997.0
        arrays = ArrayRecord([a + bump for a in arrays.to_numpy_ndarrays()])
    metrics = MetricRecord({"num-examples": 10})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=msg)
"""

SERVER = """
import json
import time

import numpy as np
from flwr.app import ArrayRecord, Context
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg

app = ServerApp()


class Timed(FedAvg):
    def __init__(self, *a, **k):
        super().__init__(*a, **k)
        self.t = []

    def configure_train(self, server_round, arrays, config, grid):
        out = super().configure_train(server_round, arrays, config, grid)
        self.t.append([time.perf_counter(), None, None])
        return out

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.t[-1][1] = time.perf_counter()
        self.n_ok = sum(not r.has_error() for r in replies)
        self.errors = [r.error.reason for r in replies if r.has_error()][:2]
        out = super().aggregate_train(server_round, replies)
        self.t[-1][2] = time.perf_counter()
        return out


@app.main()
def main(grid: Grid, context: Context) -> None:
    cfg = context.run_config
    layers = int(cfg["layers"])
    per = int(cfg["size-mb"] * 1e6 / 4 / layers)
    rng = np.random.default_rng(0)
    arrays = ArrayRecord([rng.random(per, dtype=np.float32) for _ in range(layers)])
    n = int(cfg["nodes"])
    s = Timed(fraction_evaluate=0.0, min_train_nodes=n, min_available_nodes=n)
    s.start(grid, arrays, num_rounds=int(cfg["rounds"]), timeout=1200)
    rounds = [
        {"total_s": t[2] - t[0], "exchange_s": t[1] - t[0], "aggregate_s": t[2] - t[1]}
        for t in s.t
    ]
    with open(cfg["out"], "w") as f:
        json.dump({"rounds": rounds, "ok": s.n_ok, "errors": s.errors}, f)
"""


# SecAgg+ is available only through Flower's older client and strategy interfaces.
SECAGG_CLIENT = """
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp


class Echo(NumPyClient):
    def __init__(self, bump):
        self.bump = bump

    def fit(self, parameters, config):
        return [a + self.bump for a in parameters], 10, {}


def make_client(context):
    return Echo((context.node_id % 997) / 997.0).to_client()


app = ClientApp(client_fn=make_client, mods=[secaggplus_mod])
"""

SECAGG_SERVER = """
import json
import time

import numpy as np
from flwr.common import ndarrays_to_parameters
from flwr.server import LegacyContext, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow
from flwr.serverapp import ServerApp

app = ServerApp()


class Counted(FedAvg):
    summed = 0

    def aggregate_fit(self, server_round, results, failures):
        self.summed += len(results)
        return super().aggregate_fit(server_round, results, failures)


@app.main()
def main(grid, context):
    cfg = context.run_config
    layers, n, rounds = int(cfg["layers"]), int(cfg["nodes"]), []
    per = int(cfg["size-mb"] * 1e6 / 4 / layers)
    rng = np.random.default_rng(0)
    initial = ndarrays_to_parameters([rng.random(per, dtype=np.float32) for _ in range(layers)])
    strategy = Counted(fraction_evaluate=0.0, min_fit_clients=n, min_available_clients=n, initial_parameters=initial)
    secagg = SecAggPlusWorkflow(num_shares=n, reconstruction_threshold=n - 1)

    def fit(grid, context):
        started = time.perf_counter()
        secagg(grid, context)
        rounds.append({"total_s": time.perf_counter() - started})

    DefaultWorkflow(fit)(grid, LegacyContext(context, ServerConfig(num_rounds=int(cfg["rounds"])), strategy))
    with open(cfg["out"], "w") as f:
        json.dump({"rounds": rounds, "ok": strategy.summed // len(rounds)}, f)
"""


def time_flower_rounds(
    nodes: int, mb: float, rounds: int, timeout: float = 900.0, *, secagg: bool = False
) -> dict[str, Any] | None:
    """Return seconds per round and the combined peak memory of SuperLink and ServerApp.

    The result is None if Flower is missing or the run fails. With ``secagg``, the rounds use SecAgg+ and every node
    shares its keys with all others.
    """
    client, server = (SECAGG_CLIENT, SECAGG_SERVER) if secagg else (CLIENT, SERVER)
    settings = {"size-mb": mb, "layers": LAYERS, "nodes": nodes, "rounds": rounds, "mode": "distinct"}
    result = run_app(client, server, settings, timeout)
    if result is None:
        return None
    seconds = [entry["total_s"] for entry in result["rounds"]]
    # The first round also starts every node's executor.
    return {"s_per_round": statistics.median(seconds[1:] or seconds), "both_peak_mb": result["both_peak_mb"]}


def find_binaries() -> Path | None:
    """Return the folder of Flower's programs in this environment, or else in that of ``make flower``."""
    folders = (Path(sys.executable).parent, Path(__file__).resolve().parents[2] / ".venv-flower" / "bin")
    return next((folder for folder in folders if (folder / "flower-superlink").exists()), None)


def run_app(
    client: str,
    server: str,
    settings: dict[str, Any],
    timeout: float,
    route: Route = lambda _, port: port,
    *,
    simulate: bool = False,
) -> dict[str, Any] | None:
    """Run an app, given the source of its two modules. Return None if Flower is missing or the run fails.

    The result gains "cpu_seconds", the CPU time of Flower's processes from their start.

    Args:
        settings: The run config, with the number of "nodes". The server writes its JSON result to the added path "out",
            with the number of nodes that took part as "ok".
        route: Given a node's number and the SuperLink's port, returns the port to which the node connects.
        simulate: Run the nodes on one Ray actor per core, instead of on SuperNodes. They then use no ``route``.
    """
    binaries = find_binaries()
    if binaries is None:
        return None
    with tempfile.TemporaryDirectory(prefix="foedus-flower-") as name:
        _write_app(Path(name) / "app", client, server, settings | {"out": f"{name}/out.json"})
        return _measure(Path(name), binaries, settings["nodes"], timeout, route, simulate=simulate)


def _write_app(app: Path, client: str, server: str, settings: dict[str, Any]) -> None:
    (app / "echoapp").mkdir(parents=True)
    for name, source in (("__init__", ""), ("client_app", client), ("server_app", server)):
        (app / "echoapp" / f"{name}.py").write_text(source)
    config = "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())
    (app / "pyproject.toml").write_text(PYPROJECT + config)


def _make_environment(binaries: Path, home: Path) -> dict[str, str]:
    """Return an environment in which neither Flower nor Ray contacts another machine."""
    with quiet_ray_start():
        return dict(
            os.environ,
            PATH=f"{binaries}{os.pathsep}{os.environ['PATH']}",
            FLWR_HOME=str(home),
            FLWR_TELEMETRY_ENABLED="0",
            FLWR_DISABLE_UPDATE_CHECK="1",
            RAY_USAGE_STATS_ENABLED="0",
            RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0",  # on Linux too, this keeps Ray on loopback
            OMP_NUM_THREADS="1",
            PYTHONDONTWRITEBYTECODE="",  # each message starts a process, which would compile its imports again
        )


def _measure(
    folder: Path, binaries: Path, nodes: int, timeout: float, route: Route, *, simulate: bool
) -> dict[str, Any] | None:
    app, home, out = folder / "app", folder / "home", folder / "out.json"
    home.mkdir()
    port = free_port()
    (home / "config.toml").write_text(
        f'[superlink]\ndefault = "b"\n\n[superlink.b]\naddress = "127.0.0.1:{port}"\ninsecure = true\n'
    )
    environment = _make_environment(binaries, home)
    overrides = ["--federation-config", f"num-supernodes={nodes} client-resources-num-cpus=1"] if simulate else []
    processes: list[subprocess.Popen[bytes]] = []
    with (folder / "log.txt").open("wb") as log:

        def spawn(*command: str) -> subprocess.Popen[bytes]:
            process = subprocess.Popen(command, env=environment, stdout=log, stderr=log, cwd=folder)
            processes.append(process)
            return process

        try:
            link = spawn(
                str(binaries / "flower-superlink"),
                "--insecure",
                "--port",
                str(port),
                "--disable-runtime-dependency-installation",
                *(["--simulation"] if simulate else []),
            )
            _wait_for(port, link)
            for number in range(0 if simulate else nodes):
                spawn(
                    str(binaries / "flower-supernode"),
                    "--insecure",
                    "--superlink",
                    f"127.0.0.1:{route(number, port)}",
                    "--node-config",
                    f"partition-id={number}",
                    "--port",
                    str(free_port()),
                )
            monitor = MemoryMonitor(link.pid)
            monitor.start()
            subprocess.run(
                [str(binaries / "flwr"), "run", str(app), "b", *overrides],
                env=environment,
                stdout=log,
                stderr=log,
                check=True,
            )
            deadline = time.monotonic() + timeout
            while not out.exists() and time.monotonic() < deadline and link.poll() is None:
                time.sleep(0.1)
            cpu_seconds = _count_cpu_seconds(processes)
            time.sleep(0.5)
            monitor.halt.set()
            monitor.join()
        finally:
            for process in reversed(processes):
                _stop(process)
    result: dict[str, Any] = json.loads(out.read_text()) if out.exists() else {"ok": 0}
    if result["ok"] < nodes:
        print((folder / "log.txt").read_text()[-5000:], file=sys.stderr)
        return None
    return result | {"both_peak_mb": round(monitor.peak_kb / 1024, 1), "cpu_seconds": cpu_seconds}


class MemoryMonitor(threading.Thread):
    """A thread that samples the combined peak memory of the SuperLink and its ServerApps."""

    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self.pid, self.peak_kb, self.halt = pid, 0, threading.Event()

    def run(self) -> None:
        while not self.halt.wait(0.05):
            apps = [pid for pid in _list_descendants(self.pid) if "flwr-serverapp" in _command(pid)]
            self.peak_kb = max(self.peak_kb, sum(map(_rss_kb, [self.pid, *apps])))


def _count_cpu_seconds(processes: list[subprocess.Popen[bytes]]) -> float:
    """Return the CPU time of these processes and their descendants, running or ended."""
    seconds = 0.0
    for pid in [pid for process in processes for pid in (process.pid, *_list_descendants(process.pid))]:
        with suppress(psutil.NoSuchProcess):
            seconds += sum(psutil.Process(pid).cpu_times()[:4])
    return seconds


def _wait_for(port: int, link: subprocess.Popen[bytes]) -> None:
    while link.poll() is None:
        try:
            socket.create_connection(("127.0.0.1", port), 1).close()
            return
        except OSError:
            time.sleep(0.05)


def _list_descendants(pid: int) -> list[int]:
    found: list[int] = []
    try:
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in (task / "children").read_text().split():
                found += [int(child), *_list_descendants(int(child))]
    except OSError:
        pass
    return found


def _rss_kb(pid: int) -> int:
    try:
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("VmRSS:"):
                return int(line.split()[1])
    except OSError:
        pass
    return 0


def _command(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text()
    except OSError:
        return ""


def _stop(process: subprocess.Popen[bytes]) -> None:
    descendants = _list_descendants(process.pid)
    process.send_signal(signal.SIGTERM)
    try:
        process.wait(10)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    for pid in descendants:  # only descendants of a process started here
        with suppress(OSError):
            os.kill(pid, signal.SIGKILL)
