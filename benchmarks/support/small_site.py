"""A federation of real processes in which one site has a memory limit, and the memory that this site uses."""

from __future__ import annotations

import csv
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import psutil
from foedus.client_sdk.tasks.entry import load_task
from foedus.extensions.no_code.plan import TabularPlan
from foedus.simulations.local import OPEN_POLICY, LocalFederation

NUM_SITES = 5
SAMPLE_SECONDS = 0.02
POLL_SECONDS = 0.5
RUN_SECONDS = 240.0
FAILURE_SIGNS = ("MemoryError", "can't start new thread", "worker_failed")  # in the log, when allocations fail

TASKS = '''
import numpy as np
import foedus

def linear(site=0, num_values=1000):
    """Linear regression on 50 of many sparse features. Weight decay makes every step change every weight."""
    rng, used = np.random.default_rng(site), np.linspace(0, num_values - 1, 50).astype(int)
    x = rng.standard_normal((300 + 100 * site, 50), np.float32)
    y = x.sum(axis=1) / 7

    def train(arrays, job):
        w = arrays["w"]
        for _ in range(5):
            w *= 0.999
            w[used] -= 0.3 * x.T @ (x @ w[used] - y) / len(x)
        return {"w": w}, len(x)

    def initial(seed):
        w = np.random.default_rng(seed).standard_normal(num_values, np.float32)
        w *= 0.001
        return {"w": w}

    def evaluate(arrays):
        held_out = np.random.default_rng(99).standard_normal((200, 50))
        return 200, {"loss": float(np.mean((held_out @ arrays["w"][used] - held_out.sum(axis=1) / 7) ** 2))}

    return foedus.ArrayTask(name="small", initial=initial, train=train, evaluate=evaluate)

def estimator(site=0, num_rows=1000):
    from sklearn.linear_model import SGDClassifier

    def draw(seed, count):
        x = np.random.default_rng(seed).standard_normal((count, 20))
        return x, (x[:, :5].sum(axis=1) > 0).astype(int)

    return foedus.sklearn_task(
        name="small", estimator=SGDClassifier(loss="log_loss"), num_features=20, classes=[0, 1],
        data=lambda: draw(site, num_rows), test_data=lambda: draw(99, 500),
    )
'''
# The limit is inherited by the site's worker, and applies to each process separately.
LIMITED = (
    "import os, resource, sys; resource.setrlimit(resource.RLIMIT_DATA, (int(sys.argv[1]),) * 2); "
    "os.execv(sys.executable, [sys.executable, '-P', '-m', 'foedus', *sys.argv[2:]])"
)
MODES: dict[str, dict[str, Any]] = {
    "plain": {"protection": "none"},
    "masks": {"protection": "masks"},
    "distributed-dp": {
        "protection": "masks",
        "secure": {"clip_norm": 1.0, "noise": "skellam", "noise_multiplier": 0.1},
    },
}
COLUMNS = [f"x{index}" for index in range(18)] + ["ward", "sex"]


@dataclass
class Usage:
    """The outcome of a run, and the limited site's memory in MB of 10^6 bytes.

    Attributes:
        finished: Whether the run finished. Every round needs the limited site.
        metrics: The last evaluation.
        total_mb: The largest sampled sum of its processes' resident memory, which counts shared libraries repeatedly.
        bound_mb: The largest sum of their high-water marks, which cannot miss a short peak.
        libraries: The packages whose compiled modules any of its processes loaded.
    """

    finished: bool = False
    reason: str = ""
    metrics: dict[str, float] = field(default_factory=dict)
    total_mb: float = 0.0
    bound_mb: float = 0.0
    site_mb: float = 0.0
    worker_mb: float = 0.0
    libraries: set[str] = field(default_factory=set)

    def sample(self, pid: int) -> None:
        """Read the memory of a process and its descendants."""
        resident, peaks, commands = 0.0, {}, set()
        for member in _list_tree(pid):
            with suppress(OSError, KeyError):
                command = Path(f"/proc/{member}/cmdline").read_bytes()
                if command in commands and b" site up " in command.replace(b"\0", b" "):
                    continue  # it is being spawned, and still shares the site's memory
                commands.add(command)
                lines = Path(f"/proc/{member}/status").read_text().splitlines()
                sizes = {line.split(":")[0]: int(line.split()[1]) * 1024e-6 for line in lines if line[:2] == "Vm"}
                resident += sizes["VmRSS"]
                peaks[member] = sizes["VmHWM"]
        self.total_mb, self.bound_mb = max(self.total_mb, resident), max(self.bound_mb, sum(peaks.values()))
        self.site_mb = max(self.site_mb, peaks.pop(pid, 0.0))
        self.worker_mb = max([self.worker_mb, *peaks.values()])

    def list_libraries(self, pid: int) -> None:
        """Record the packages that a process and its descendants have mapped."""
        for process in (root := psutil.Process(pid), *root.children(recursive=True)):
            with suppress(psutil.Error):
                paths = (one.path.partition("site-packages/")[2] for one in process.memory_maps())
                self.libraries |= {path.partition("/")[0] for path in paths if path}


def _list_tree(pid: int) -> list[int]:
    """Return a process and its descendants. psutil would read every process of the machine for that."""
    found = [pid]
    for parent in found:
        with suppress(OSError):
            for thread in Path(f"/proc/{parent}/task").iterdir():
                found += map(int, (thread / "children").read_text().split())
    return found


def run_small_site(python: str, kind: str, size: float, mode: str, limit_mb: float, rounds: int = 3) -> Usage:
    """Train with five sites, of which the first runs on ``python`` under the limit.

    Args:
        kind: "numpy", whose ``size`` is the model's in MB; or "sklearn" or "tables", whose ``size`` counts rows.
        mode: A key of ``MODES``. A table always trains with masks and DP-SGD.
    """
    usage, stop = Usage(), threading.Event()
    with (
        tempfile.TemporaryDirectory(prefix="foedus-small-") as name,
        LocalFederation(Path(name), policy=OPEN_POLICY) as federation,
    ):
        folder, sites = Path(name), [f"site{number}" for number in range(NUM_SITES)]
        limited = [python, "-P", "-c", LIMITED, str(int(limit_mb * 1e6))]
        (folder / "task.py").write_text(TASKS)
        entry = f"{folder / 'task.py'}:{'linear' if kind == 'numpy' else 'estimator'}"
        federation.start_server()
        for number, site in enumerate(sites):
            num_rows = int(size) if number == 0 else 2000
            parameters = {"num_values": int(size * 1e6 / 4)} if kind == "numpy" else {"num_rows": num_rows}
            if kind == "tables":
                launcher = limited if number == 0 else [sys.executable, "-m", "foedus"]
                if error := _register_table(launcher, federation.add_host(site).path, number, num_rows):
                    return Usage(reason=error)
            else:
                federation.add_site(site, entry, {"site": number, **parameters})
        federation.sign_roster()
        for site in sites:
            federation.start_site(site, limited if site == sites[0] else None)
        pid = federation.processes[sites[0]].pid

        def watch() -> None:
            while not stop.wait(SAMPLE_SECONDS):
                usage.sample(pid)

        def has_failed() -> bool:
            is_dead = federation.processes[sites[0]].poll() is not None
            return is_dead or any(sign in federation.log(sites[0]) for sign in FAILURE_SIGNS)

        def has_ended(status: Any) -> bool:
            time.sleep(POLL_SECONDS)
            return status.state not in ("running", "queued") or has_failed()  # the server would retry

        watcher = threading.Thread(target=watch)
        watcher.start()
        try:
            plan: dict[str, Any] = {
                "name": "small",
                "aggregator": "mean",
                "rounds": rounds,
                "cohort": {"minimum": NUM_SITES},
            }
            if kind == "tables":
                plan["tabular"] = {"target": "outcome", "features": COLUMNS, "model": "logistic"}
                run = federation.client.submit(TabularPlan.model_validate(plan | {"privacy": {"target_epsilon": 4.0}}))
            else:
                plan |= {
                    "task": "small",
                    "privacy": None,
                    "training": {"steps": 20, "learning_rate": 0.01},
                    **MODES[mode],
                }
                run = federation.client.submit(plan, load_task(entry, parameters, folder))
            status = federation.wait(run.id, has_ended, RUN_SECONDS)
            usage.finished = status.state == "finished" and not has_failed()
            usage.reason = "the site ran out of memory" if has_failed() else status.reason
            if usage.finished:
                usage.metrics = dict(status.rounds[-1].evaluation_metrics)
                usage.list_libraries(pid)
        finally:
            stop.set()
            watcher.join()
    return usage


def _register_table(launcher: list[str], home: Path, seed: int, num_rows: int) -> str:
    """Write a table and register it. Return the command's error, or "" if there is none."""
    rng, path = np.random.default_rng(seed), home.with_suffix(".csv")
    numbers_RC = rng.normal(50, 10, (num_rows, len(COLUMNS) - 2)).round(2)
    wards_R, sexes_R = rng.choice(["icu", "surgery", "oncology"], num_rows), rng.choice(["female", "male"], num_rows)
    outcomes_R = (numbers_RC[:, :3].sum(axis=1) > 150).astype(int)
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(
            [[*COLUMNS, "outcome"], *zip(*numbers_RC.T, wards_R, sexes_R, outcomes_R, strict=True)]
        )
    options = [
        "--home",
        str(home),
        "--columns",
        ",".join([*COLUMNS, "outcome"]),
        "--person",
        "none",
        "--max-epsilon",
        "8",
    ]
    command, environment = (
        [*launcher, "site", "data", "add", str(path), *options],
        os.environ | {"OMP_NUM_THREADS": "1"},
    )
    added = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    return added.stderr.strip() if added.returncode else ""
