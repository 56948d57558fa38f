"""Round timing of a real federation whose task only transfers data."""

from __future__ import annotations

import statistics
import sys
import tempfile
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
from foedus.client_sdk.task_source import load_task
from foedus.plan import Cohort, Evaluation, LocalTraining, Plan, Protection
from foedus.simulations.local import LocalFederation

TASK = """
import numpy as np
from foedus import ArrayTask

def make(num_values=1, bump=0.0):
    def train(arrays, job):
        return {"w": arrays["w"] + np.float32(bump)}, 10
    return ArrayTask(name="echo", initial=lambda seed: {"w": np.zeros(num_values, np.float32)}, train=train)
"""
IN_THREAD = "import sys, foedus; foedus.Site.from_home(sys.argv[-1], isolate=False).run()"


@dataclass(frozen=True)
class RoundTimes:
    """Wall time of each round, CPU time of all processes per round after the first, and process memory."""

    seconds: list[float]
    cpu_seconds: float = 0.0
    peak_mb: float | None = None
    idle_mb: float | None = None
    site_peak_mb: float | None = None

    @property
    def median(self) -> float:
        """The median round time, excluding the first round, which includes connecting."""
        return statistics.median(self.seconds[1:] or self.seconds)


def time_foedus_rounds(
    sites: int, mb: float, rounds: int, protection: Protection = "none", *, isolate: bool = True
) -> RoundTimes:
    """Time rounds between server and site processes, with mutual TLS and durable state.

    Without ``isolate``, the sites run their task in a thread instead of a worker process.
    """
    with tempfile.TemporaryDirectory(prefix="foedus-rounds-") as name:
        folder, num_values = Path(name), max(1, int(mb * 1e6 / 4))
        (folder / "task.py").write_text(TASK)
        entry = f"{folder / 'task.py'}:make"
        with LocalFederation(folder) as federation:
            federation.start_server()
            pid = federation.processes["server"].pid
            idle = status_mb(pid, "VmRSS")
            for number in range(sites):
                federation.add_site(f"site{number}", entry, {"num_values": num_values, "bump": number * 1e-3})
            if protection != "none":
                federation.sign_roster()
            for number in range(sites):
                federation.start_site(f"site{number}", None if isolate else [sys.executable, "-c", IN_THREAD])
            plan = Plan(
                name="rounds",
                task="echo",
                rounds=rounds,
                protection=protection,
                cohort=Cohort(minimum=sites),
                training=LocalTraining(steps=1),
                evaluation=Evaluation(every=0),
            )
            run = federation.submit(plan, load_task(entry, {"num_values": num_values}, folder).initial(0))
            federation.wait(run, lambda status: len(status.rounds) > min(1, rounds - 1), seconds=1200)
            started = _cpu_seconds(federation)
            federation.client.wait(run, timeout=1200)  # follows events; polling would take CPU time from the rounds
            done = federation.show(run)
            assert done.state == "finished", done.reason
            seconds = [r.finished_unix_seconds - r.started_unix_seconds for r in done.rounds]
            cpu_seconds = (_cpu_seconds(federation) - started) / max(1, rounds - 1)
            site_peak = status_mb(federation.processes["site0"].pid, "VmHWM")
            return RoundTimes(seconds, cpu_seconds, status_mb(pid, "VmHWM"), idle, site_peak)


def status_mb(pid: int | None, key: str) -> float | None:
    """Return a field of /proc/PID/status in megabytes."""
    try:
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith(f"{key}:"):
                return round(int(line.split()[1]) / 1024, 1)
    except OSError:
        pass
    return None


def _cpu_seconds(federation: LocalFederation) -> float:
    """Return the total CPU time of all processes so far, including worker processes."""
    total = 0.0
    for process in federation.processes.values():
        with suppress(psutil.Error):
            root = psutil.Process(process.pid)
            total += sum(sum(one.cpu_times()[:4]) for one in (root, *root.children(recursive=True)))
    return total
