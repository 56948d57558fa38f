"""Round timing of a real federation whose task only transfers data."""

from __future__ import annotations

import statistics
import sys
import tempfile
import urllib.request
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import psutil
from foedus.client_sdk.tasks.entry import load_task
from foedus.plan import AggregatorPlan, Cohort, Evaluation, LocalTraining, Plan, Protection
from foedus.simulations.local import OPEN_POLICY, LocalFederation

TASK = """
import numpy as np
from foedus import ArrayTask

def make(num_values=1, bump=0.0, number=None):
    update, num_examples = np.float32(bump), 10
    if number is not None:
        update = np.random.default_rng(number).standard_normal(num_values, "float32") * 0.01
        num_examples = 700 + 431 * number
    def train(arrays, job):
        return {"w": arrays["w"] + update}, num_examples
    return ArrayTask(name="echo", initial=lambda seed: {"w": np.zeros(num_values, np.float32)}, train=train)
"""
IN_THREAD = "import sys, foedus; foedus.Site.from_home(sys.argv[-1], isolate=False).run()"


@dataclass(frozen=True)
class RoundTimes:
    """The costs of a run's rounds.

    Attributes:
        seconds: Wall time of each round.
        cpu_seconds: CPU time of all processes per round after the first.
        peak_mb: Peak memory of the server.
        site_peak_mb: Peak memory of the largest site process, without its task worker.
        upload_bytes: Uploads of all sites per round after the first.
        relayed_bytes: Committee traffic through the server per round.
    """

    seconds: list[float]
    cpu_seconds: float = 0.0
    peak_mb: float | None = None
    idle_mb: float | None = None
    site_peak_mb: float | None = None
    first_upload_bytes: float = 0.0
    upload_bytes: float = 0.0
    relayed_bytes: float = 0.0

    @property
    def median(self) -> float:
        """The median round time, excluding the first round, which includes connecting."""
        return statistics.median(self.seconds[1:] or self.seconds)


def time_foedus_rounds(
    sites: int,
    mb: float,
    rounds: int,
    protection: Protection = "none",
    *,
    isolate: bool = True,
    rule: str | None = None,
) -> RoundTimes:
    """Time rounds between server and site processes, with mutual TLS and durable state.

    Args:
        isolate: Whether the sites run their task in a worker process instead of a thread.
        rule: An aggregation rule, with f = 1 if it is robust. The sites then have normally distributed updates and
            unequal numbers of examples. Otherwise each adds a constant to the model.
    """
    with (
        tempfile.TemporaryDirectory(prefix="foedus-rounds-") as name,
        LocalFederation(Path(name), policy=OPEN_POLICY) as federation,
    ):
        folder, num_values = Path(name), max(1, int(mb * 1e6 / 4))
        (folder / "task.py").write_text(TASK)
        entry, names = f"{folder / 'task.py'}:make", [f"site{number}" for number in range(sites)]
        federation.start_server()
        pid = federation.processes["server"].pid
        idle = status_mb(pid, "VmRSS")
        is_encrypted = protection == "homomorphic"
        policy = {"protections": ["none", protection]} if is_encrypted else None
        for number, site in enumerate(names):
            update = {"bump": number * 1e-3} if rule is None else {"number": number}
            federation.add_site(site, entry, {"num_values": num_values, **update}, policy=policy)
        if protection != "none":
            federation.sign_roster(as_submitter=is_encrypted)
        for site in names:
            federation.start_site(site, None if isolate else [sys.executable, "-c", IN_THREAD])
        plan = Plan(
            name="rounds",
            task="echo",
            rounds=rounds,
            privacy=None,
            protection=protection,
            aggregator=AggregatorPlan(name="mean") if rule in (None, "mean") else AggregatorPlan(name=rule, f=1),
            cohort=Cohort(minimum=sites),
            training=LocalTraining(steps=1),
            evaluation=Evaluation(every=0),
        )
        run = federation.submit(plan, load_task(entry, {"num_values": num_values}, folder).initial(0))
        # Following events, unlike polling, takes no CPU time from the rounds.
        commits = (event for event in federation.client.watch(run) if event.name == "round_committed")
        next(commits, None)
        started, first_bytes = _cpu_seconds(federation), count_received_bytes(federation, "update")
        list(commits)
        done = federation.show(run)
        assert done.state == "finished", done.reason
        num_later = max(1, rounds - 1)
        return RoundTimes(
            [r.finished - r.started for r in done.rounds],
            cpu_seconds=(_cpu_seconds(federation) - started) / num_later,
            peak_mb=status_mb(pid, "VmHWM"),
            idle_mb=idle,
            site_peak_mb=max(status_mb(federation.processes[site].pid, "VmHWM") or 0.0 for site in names),
            first_upload_bytes=first_bytes,
            upload_bytes=(count_received_bytes(federation, "update") - first_bytes) / num_later,
            relayed_bytes=count_received_bytes(federation, "committee") / rounds,
        )


def count_received_bytes(federation: LocalFederation, kind: Literal["update", "committee"]) -> float:
    """Return the bytes that the server has received so far in uploads, or on the links of committee members."""
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://127.0.0.1:{federation.web_port}/metrics") as page:
        lines = page.read().decode().splitlines()
    return sum(
        float(line.split()[1]) for line in lines if line.startswith(f'foedus_{kind}_bytes_total{{direction="up"')
    )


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
