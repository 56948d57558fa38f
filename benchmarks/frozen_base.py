"""Benchmark the traffic, disk writes and site memory of LoRA rounds, with a server and sites as real processes.

    python benchmarks/frozen_base.py [--model NAME] [--sites 1] [--rounds 30] [--dp] [--json]

The first round is reported apart. Later rounds come from extending the run. ``written`` is the kernel's count of the
pages that a process and its workers dirtied, including databases and logs. ``stored`` excludes the pages of files that
were deleted before they reached the disk. The databases are checkpointed every 15 to 30 rounds, so fewer rounds
understate both. ``peak_mb`` is the sum of the peak resident memory of a site's processes, and the baseline is one
process that trains the same batches with peft alone.

A site writes its update, five outbox transactions, three ledger entries and its log. The server writes each update, the
next model and its write-ahead log. With the submission, it writes the base twice and keeps one copy. Updates are not
synced, so they reach the disk only if they outlive the kernel's writeback delay. Other programs' syncs make metadata
count again, so measure on an idle machine. A site writes more if its outbox needs a rollback journal, as on a network
file system, if training outlasts the task's ``checkpoint_seconds``, or if the algorithm keeps site state.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any

from foedus.core.configuration import validate
from foedus.plan import Plan
from foedus.server.api.operator import ask, extend
from foedus.simulations.local import LocalFederation
from support import lora_task
from support.report import make_parser, make_row, print_json
from support.timing import machine

SITE = "site-0"
WAIT_SECONDS = 1800
WRITE_COUNTERS = ("write_bytes", "cancelled_write_bytes")


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="a Hugging Face model")
    parser.add_argument("--sites", type=int, default=1, help="number of sites")
    parser.add_argument("--rounds", type=int, default=30, help="number of rounds after the first")
    parser.add_argument("--dp", action="store_true", help="train with batched DP-SGD")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="foedus-base-") as folder:
        rows = measure(Path(folder), options.model, options.sites, options.rounds, dp=options.dp)
    if options.json:
        print_json(
            "frozen_base", {key: value for key, value in vars(options).items() if key != "json"}, machine(), rows
        )
        return
    for row in rows:
        print(", ".join(f"{key}: {value}" for key, value in row.items() if value is not None))


def measure(folder: Path, name: str, num_sites: int, num_rounds: int, *, dp: bool) -> list[dict[str, Any]]:
    """Return the bytes per site and round, and the memory."""
    initial, peaks = lora_task.task_for(name=name).initial(0), {"site": 0.0}
    training = {"steps": lora_task.NUM_STEPS, "batch_size": lora_task.BATCH_SIZE, "optimizer": "adamw"}
    values = {"name": "lora", "task": "lora", "rounds": 1, "cohort": {"minimum": num_sites}}
    privacy = {"privacy": {"unit": "example", "clip_norm": 1.0, "noise_multiplier": 5.0}} if dp else {}
    plan = validate(Plan, values | privacy | {"training": training | {"learning_rate": 1e-3}}, "the benchmark")
    with LocalFederation(folder) as federation:

        def finish(run: str) -> dict[str, float]:
            def sample(status: Any) -> bool:
                pids = list_tree(federation.processes[SITE].pid)
                peaks["site"] = max(peaks["site"], sum(map(read_peak_mb, pids)))
                return status.state not in ("queued", "running")

            if (status := federation.wait(run, sample, WAIT_SECONDS)).state != "finished":
                raise SystemExit(f"the run is {status.state}: {status.reason}")
            return count_bytes(federation, num_sites)

        federation.start_server()
        for index in range(num_sites):
            federation.add_site(f"site-{index}", f"{lora_task.__file__}:task_for", {"name": name})
            federation.start_site(f"site-{index}")
        run = federation.submit(plan, initial)
        first = finish(run)
        ask(federation.operator, lambda stub: extend(stub, run, num_rounds))
        later = {key: (value - first[key]) / num_rounds for key, value in finish(run).items()}
        server_mb = read_peak_mb(federation.processes["server"].pid)
    plain_mb = measure_plain(name)
    sizes = {"trained_bytes": initial.layout.update_bytes, "frozen_bytes": sum(map(len, initial.frozen.values()))}
    return [
        make_row("submission and first round", **sizes, **{key: round(value) for key, value in first.items()}),
        make_row("later round", **{key: round(value) for key, value in later.items()}),
        make_row("site", peak_mb=round(peaks["site"]), ratio_to_limit=round(peaks["site"] / plain_mb, 2)),
        make_row("plain peft", peak_mb=round(plain_mb)),
        make_row("server", peak_mb=round(server_mb)),
    ]


def count_bytes(federation: LocalFederation, num_sites: int) -> dict[str, float]:
    """Return the bytes so far: the traffic per site, the writes of one site, and the server's in all and per site."""
    with urllib.request.urlopen(f"http://127.0.0.1:{federation.web_port}/metrics") as response:
        metrics = dict(line.rsplit(" ", 1) for line in response.read().decode().splitlines())
    counts = {
        way: float(metrics[f'foedus_update_bytes_total{{direction="{way}"}}']) / num_sites for way in ("down", "up")
    }
    for label, name in (("server", "server"), ("site", SITE)):
        pids = list_tree(federation.processes[name].pid)
        written, cancelled = (sum(read_field(pid, "io", key) for pid in pids) for key in WRITE_COUNTERS)
        counts |= {f"{label}_written": written, f"{label}_stored": written - cancelled}
    return counts | {"server_written_per_site": counts["server_written"] / num_sites}


def measure_plain(name: str) -> float:
    """Return the peak memory of a process that trains with peft alone."""
    script = f"import lora_task; lora_task.train_plainly({name!r}); print(open('/proc/self/status').read())"
    command, folder = [sys.executable, "-c", script], Path(lora_task.__file__).parent
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(folder)}  # one thread, like a local site
    status = subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout
    return int(status.split("VmHWM:")[1].split()[0]) * 1024 / 1e6


def list_tree(pid: int) -> list[int]:
    """Return a process and its descendants."""
    children: list[str] = []
    with suppress(OSError):
        children = [
            child for path in Path(f"/proc/{pid}/task").glob("*/children") for child in path.read_text().split()
        ]
    return [pid, *(found for child in children for found in list_tree(int(child)))]


def read_peak_mb(pid: int) -> float:
    """Return a process's peak resident memory."""
    return read_field(pid, "status", "VmHWM") * 1024 / 1e6


def read_field(pid: int, file: str, key: str) -> int:
    """Return a number from a file in /proc, or 0 if the process has ended."""
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/{file}").read_text().split(f"\n{key}:")[1].split()[0])
    return 0


if __name__ == "__main__":
    main()
