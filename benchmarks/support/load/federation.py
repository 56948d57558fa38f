"""A federation of one server process and many enrolled sites, with the measurements of a load test."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
import resource
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import numpy as np
from foedus.client_sdk.config import TaskEntry, format_toml_value
from foedus.models.modelfile import ModelFile, write_model
from foedus.plan import Plan
from foedus.protos.channel import CHUNK_BYTES
from foedus.protos.v1 import common_pb2, operations_pb2
from foedus.server.api.operator import ask
from foedus.server.api.results import Run
from foedus.server.api.stub import OperationsStub
from foedus.server.commands.roster_signing import make_roster_key, read_roster_key
from foedus.server.config import URL_VARIABLES, ServerHome
from foedus.simulations.local import FOEDUS, LocalFederation, free_port

from ..opt_outs import PLAIN_PLAN
from .enrolment import enrol_sites
from .task import STEP, make_task

HERE = Path(__file__).resolve().parent
SITES_PER_HOST = 100
POLL_SECONDS = 0.2
ENVIRONMENT = {"PYTHONSAFEPATH": "1", "OMP_NUM_THREADS": "1"}
MEMORY_FOLDER = "/dev/shm"  # noqa: S108  (the sites' homes, so that they do not compete with the server for its disk)


@dataclass(frozen=True, slots=True)
class Usage:
    """The resources that the server process has used so far."""

    cpu_seconds: float
    rss_mb: float
    peak_mb: float
    open_files: int


@dataclass(slots=True)
class LoadFederation(LocalFederation):
    """A local federation whose sites run in host processes. Create it with ``open_federation``.

    Attributes:
        homes: The folder of the sites' homes.
        sites: The names of the enrolled sites.
        values: The number of float32 values of the model.
        task: The file in this folder that defines the sites' ``make_task``. It is not part of a cache's key.
        backend: The keys ``database`` and ``storage`` of ``server.toml``, if set.
    """

    homes: Path = Path()
    sites: list[str] = field(default_factory=list)
    values: int = 1000
    task: str = "task.py"
    backend: dict[str, str] = field(default_factory=dict)
    _num_runs: int = 0

    @property
    def address(self) -> str:
        """The server's ``HOST:PORT``."""
        return f"127.0.0.1:{self.port}"

    def __enter__(self) -> LoadFederation:
        self.port, self.web_port = free_port(), free_port()
        self.environment = ENVIRONMENT
        return self

    def enrol(self) -> None:
        """Create the server's home, enrol the sites and sign their roster. The server is stopped afterwards."""
        self.environment = {**self.environment, **{URL_VARIABLES[key]: url for key, url in self.backend.items()}}
        init = ["server", "init", str(self.folder / "server"), "--federation", self.name, "--address", self.address]
        self._spawn("init", [*FOEDUS, *init])
        if self.processes.pop("init").wait():
            raise SystemExit(f"foedus server init failed: {self.log('init')[-2000:]}")
        make_roster_key(self.roster_key)
        self.configure(limits={"calls_per_second": 1e6})
        self.start_server()
        task = TaskEntry(entry=f"{HERE / self.task}:make_task", parameters={"values": self.values})
        roster_key = read_roster_key(self.roster_key).public_key().public_bytes_raw()
        asyncio.run(enrol_sites(self.operator, [self.homes / site for site in self.sites], {"echo": task}, roster_key))
        self.sign_roster()
        self.terminate("server")

    def configure(self, **overrides: Any) -> None:
        """Write ``server.toml`` for this federation's ports and settings."""
        addresses = {"address": self.address, "listen": self.address, "web": f"127.0.0.1:{self.web_port}"}
        settings = {"federation": self.name, **addresses, **self.backend, **self.settings, **overrides}
        text = "".join(f"{key} = {format_toml_value(value)}\n" for key, value in settings.items())
        (self.folder / "server" / "server.toml").write_text(text)
        (self.operator / "address").write_text(f"{self.address}\n")

    def start_sites(self, sites: Sequence[str] | None = None, per_host: int = SITES_PER_HOST) -> list[str]:
        """Start sites, by default all, and return their hosts' names. ``kill(host)`` drops a host's sites."""
        sites, hosts = self.sites if sites is None else sites, []
        for first in range(0, len(sites), per_host):
            homes = [str(self.homes / site) for site in sites[first : first + per_host]]
            hosts.append(f"host-{sites[first]}")
            with (self.folder / f"{hosts[-1]}.log").open("ab") as log:
                self.processes[hosts[-1]] = subprocess.Popen(
                    [sys.executable, str(HERE / "host.py"), self.address, *homes],
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    env=os.environ | ENVIRONMENT,
                )
        return hosts

    def start_run(self, rounds: int, **keys: Any) -> str:
        """Submit a run without evaluation that needs all sites, and return its id. ``keys`` override the plan's."""
        self._num_runs += 1  # a site masks only one update of each model
        defaults = {"cohort": {"minimum": len(self.sites)}, "training": {"steps": 1}, "evaluation": {"every": 0}}
        plan = {"name": "load", "task": "echo", "rounds": rounds, **PLAIN_PLAN, **defaults, **keys}
        Plan.model_validate(plan)
        model = make_task(self.values).initial(self._num_runs)
        content = write_model(self.folder / "initial.safetensors", model).path.read_bytes()
        header = operations_pb2.SubmitHeader(
            plan_json=json.dumps(plan),
            model_bytes=len(content),
            model_sha256=hashlib.sha256(content).hexdigest(),
        )
        messages = [operations_pb2.SubmitMessage(header=header)] + [
            operations_pb2.SubmitMessage(chunk=common_pb2.Chunk(offset=at, data=content[at : at + CHUNK_BYTES]))
            for at in range(0, len(content), CHUNK_BYTES)
        ]
        return ask(self.operator, lambda stub: stub.SubmitRun(iter(messages))).id

    def finish_run(self, run: str, seconds: float = 900.0) -> None:
        """Wait for a run to finish, polling with a cheap call on one connection."""

        async def poll(stub: OperationsStub) -> Run:
            deadline = time.monotonic() + seconds
            while True:
                try:
                    shown = await stub.ShowRun(operations_pb2.RunRequest(run=run))
                except grpc.aio.AioRpcError as error:  # gRPC cancels calls that queue at an overloaded server
                    if error.code() is not grpc.StatusCode.CANCELLED or time.monotonic() > deadline:
                        raise
                    continue
                if shown.state not in ("queued", "running") or time.monotonic() > deadline:
                    return shown
                await asyncio.sleep(POLL_SECONDS)

        shown = ask(self.operator, poll)
        if shown.state != "finished":
            raise SystemExit(f"the run is {shown.state}: {shown.reason[:500]}\n{self.log('server')[-2000:]}")

    def check_model(self, run: str, rounds: int) -> None:
        """Check that the latest run's model has advanced by exactly ``rounds`` steps."""
        self.fetch(run, "last", self.folder / "last.safetensors", overwrite=True)
        model_D = ModelFile.open(self.folder / "last.safetensors").read().trainable_D
        np.testing.assert_allclose(model_D - self._num_runs, rounds * STEP, atol=STEP / 10)

    def measure_database(self) -> int:
        """Return the bytes in use in the server's database, including indexes."""
        if url := self.backend.get("database"):
            import psycopg

            with psycopg.connect(url) as connection:
                return connection.execute("SELECT pg_database_size(current_database())").fetchall()[0][0]
        path = ServerHome(self.folder / "server").database
        with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True)) as db:
            sql = "SELECT (page_count - freelist_count) * page_size"
            return db.execute(f"{sql} FROM pragma_page_count, pragma_freelist_count, pragma_page_size").fetchone()[0]

    def read_usage(self) -> Usage:
        """Return the server's CPU time in all threads, resident memory and open files."""
        process = Path(f"/proc/{self.processes['server'].pid}")
        status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
        rss_mb, peak_mb = (int(status[key].split()[0]) * 1024 / 1e6 for key in ("VmRSS", "VmHWM"))
        open_files = len(list((process / "fd").iterdir()))
        return Usage(_read_cpu_seconds(self.processes["server"].pid), rss_mb, peak_mb, open_files)

    def read_site_seconds(self) -> float:
        """Return the CPU time of all sites together."""
        return sum(_read_cpu_seconds(one.pid) for name, one in self.processes.items() if name.startswith("host-"))


def _read_cpu_seconds(pid: int) -> float:
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


@contextmanager
def open_federation(
    num_sites: int, *, cache: Path | None = None, launcher: list[str] | None = None, **fields: Any
) -> Iterator[LoadFederation]:
    """Yield a federation with a running server and enrolled sites, which ``start_sites`` starts.

    Args:
        num_sites: The number of sites.
        cache: A folder in which to keep enrolled homes for later calls. Their certificates last a week. It is not
            used with a ``backend``.
        launcher: A command that replaces ``python -m foedus`` for the server, such as a profiler.
        fields: Attributes of ``LoadFederation``, such as ``settings``.
    """
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    sites = [f"s{number:05}" for number in range(num_sites)]
    with (
        tempfile.TemporaryDirectory(prefix="foedus-load-") as folder,
        tempfile.TemporaryDirectory(prefix="foedus-load-", dir=MEMORY_FOLDER) as homes,
        LoadFederation(Path(folder), homes=Path(homes), sites=sites, **fields) as federation,
    ):
        name = f"{num_sites}-sites-{federation.values}-values"
        kept = cache / name if cache and not federation.backend else None
        if kept and kept.exists():
            shutil.copytree(kept / "operator", folder, dirs_exist_ok=True)
            shutil.copytree(kept / "sites", homes, dirs_exist_ok=True)
        else:
            federation.enrol()
            if kept:
                partial = kept.with_name(f"{name}.{os.getpid()}")
                shutil.copytree(folder, partial / "operator", ignore=shutil.ignore_patterns("*.log"))
                shutil.copytree(homes, partial / "sites")
                partial.rename(kept)
        federation.configure()
        federation.start_server(launcher)
        yield federation
