"""The latency of an operator's calls while all sites reconnect at once, or one site floods the server."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from foedus.protos.v1 import operations_pb2
from foedus.server.api.operator import ask
from foedus.server.api.results import Run
from foedus.server.api.stub import OperationsStub

from ..report import make_row
from . import flooder
from .federation import LoadFederation

PAUSE_SECONDS = 0.021  # between the operator's calls, which keeps them within the default rate limit
NICENESS = 19  # of the load generators, relative to the server and the operator
QUEUE_SECONDS = 15.0  # longest wait for the sites' connections, which time out after 20 s
FLOODS = tuple(flooder.CONCURRENCY)
SCENARIOS = ("rounds", "reconnection", *FLOODS)


@dataclass(slots=True)
class Storms:
    """Scenarios on a federation whose last site is the flooder. The others take part in every round.

    Attributes:
        seconds: The shortest duration of a scenario. Runs of one round follow each other until it is over.
    """

    federation: LoadFederation
    seconds: float
    _hosts: list[str] = field(init=False)
    _flooder: Path = field(init=False)
    _flood_run: str = field(init=False)

    def __post_init__(self) -> None:
        federation = self.federation
        self._flooder = federation.homes / federation.sites.pop()
        values, federation.values = federation.values, flooder.VALUES
        self._flood_run = federation.start_run(1, task=flooder.TASK, cohort={"deadline_seconds": 3600})
        federation.values = values
        self._hosts = federation.start_sites()
        for host in self._hosts:
            _lower_priority(federation.processes[host].pid)
        ask(federation.operator, self._wait_for_sites)

    def measure_idle(self) -> dict[str, Any]:
        """Return the row of a server whose connected sites only send heartbeats."""
        end = time.monotonic() + self.seconds
        return _summarise("idle", self._probe(self._flood_run, lambda _run: time.monotonic() > end), None)

    def measure(self, scenario: str, idle_seconds: float) -> dict[str, Any]:
        """Return the row of a scenario, with its 99th percentile relative to ``idle_seconds``.

        Raises:
            SystemExit: A round has failed or missed a site.
        """
        federation, latencies, runs = self.federation, [], []
        started, extra = time.monotonic(), {}
        with self._flood(scenario, extra):
            while not runs or time.monotonic() < started + self.seconds:
                if scenario == "reconnection":
                    latencies += self._reconnect(runs, extra)
                else:
                    runs.append(federation.start_run(1, max_failed_rounds=0))
                    latencies += self._probe(runs[-1], _has_ended)
                federation.finish_run(runs[-1])
        seconds = (time.monotonic() - started) / len(runs)
        federation.check_model(runs[-1], 1)
        return _summarise(scenario, latencies, idle_seconds, rounds=len(runs), round_seconds=seconds, **extra)

    def _reconnect(self, runs: list[str], extra: dict[str, Any]) -> list[float]:
        """Kill the server in an open round, and let its successor find every site's connection in its listen queue."""
        federation, hosts = self.federation, [self.federation.processes[host] for host in self._hosts]

        def queue_connections() -> None:
            with _suspend([federation.processes["server"]]):
                for host in hosts:
                    host.send_signal(signal.SIGCONT)
                deadline = time.monotonic() + QUEUE_SECONDS
                while _count_connections(federation.port) <= len(federation.sites) and time.monotonic() < deadline:
                    time.sleep(0.1)
                extra["queued_connections"] = _count_connections(federation.port) - 1  # one is the operator's

        runs.append(federation.start_run(1, max_failed_rounds=0))
        # The sites must stay awake until they have reviewed the run.
        while not re.search(f"round_opened.*{runs[-1]}", federation.log("server")):
            time.sleep(0.005)
        with _suspend(hosts):
            federation.kill("server")
            federation.start_server()
            return self._probe(runs[-1], _has_ended, begin=queue_connections)

    @contextmanager
    def _flood(self, kind: str, extra: dict[str, Any]) -> Iterator[None]:
        if kind not in FLOODS:
            yield
            return
        command = [sys.executable, "-P", flooder.__file__, kind, str(self.federation.port), str(self._flooder)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            _lower_priority(process.pid)
            if not process.stdout.readline():
                raise SystemExit("the flooding site did not start")
            started = time.monotonic()
            yield
            extra["flood_per_second"] = int(process.communicate()[0]) / (time.monotonic() - started)

    def _probe(self, run: str, is_over: Callable[[Run], bool], begin: Callable[[], None] = lambda: None) -> list[float]:
        """Return the durations of ``ShowRun`` calls, made one after another on an open connection."""

        async def probe(stub: OperationsStub) -> list[float]:
            request, latencies = operations_pb2.RunRequest(run=run), []
            shown = await stub.ShowRun(request)
            begin()
            while not latencies or not is_over(shown):
                await asyncio.sleep(PAUSE_SECONDS)
                started = time.perf_counter()
                shown = await stub.ShowRun(request)
                latencies.append(time.perf_counter() - started)
            return latencies

        return ask(self.federation.operator, probe)

    async def _wait_for_sites(self, stub: OperationsStub) -> None:
        async with asyncio.timeout(600):
            while (await stub.Status(operations_pb2.StatusRequest())).sites_connected < len(self.federation.sites):  # noqa: ASYNC110
                await asyncio.sleep(0.2)


def _has_ended(run: Run) -> bool:
    return run.state not in ("queued", "running")


def _summarise(name: str, latencies: list[float], idle_seconds: float | None, **values: Any) -> dict[str, Any]:
    median, p99 = map(float, np.percentile(latencies, [50, 99]))
    return make_row(
        name, p99, idle_seconds, median_seconds=median, max_seconds=max(latencies), calls=len(latencies), **values
    )


def _lower_priority(pid: int) -> None:
    niceness = min(19, os.getpriority(os.PRIO_PROCESS, 0) + NICENESS)
    for thread in Path(f"/proc/{pid}/task").iterdir():  # Linux keeps a priority for each thread
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), niceness)


@contextmanager
def _suspend(processes: list[subprocess.Popen[bytes]]) -> Iterator[None]:
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


def _count_connections(port: int) -> int:
    """Count the established TCP connections to a local port, whether or not the server has accepted them."""
    tables = [path for name in ("tcp", "tcp6") if (path := Path("/proc/net") / name).exists()]
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    return sum(row[1].endswith(f":{port:04X}") and row[3] == "01" for row in rows)
