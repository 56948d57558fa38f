"""Benchmark a simulated round against bare local training and against Flower on Ray.

    python benchmarks/simulate.py [--rounds 50] [--repeats 3] [--without-peers] [--json]

Sites train a logistic regression for one epoch on scikit-learn's digits, reusing examples if needed. Each run is a
separate ``foedus simulate`` process. A one-round run gives the start-up time, and the extra time of a longer run gives
the time per round; the foedus engine runs ten times as many rounds. The last row compares the CPU time of vectorised
and sequential training of the same model in torch.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import foedus
import numpy as np
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.tasks.array_task import ArrayTask
from foedus.plan import LocalTraining
from foedus.simulations.datasets.images import load_images
from foedus.simulations.datasets.synthetic import softmax_task

sys.path.insert(0, str(Path(__file__).parent))  # this file is also loaded as a task module
from support.report import make_parser, make_row, print_json
from support.timing import machine, time_interleaved

EXAMPLES = 14  # per site
TRAINING = {"epochs": 1, "batch_size": 10, "learning_rate": 0.1}
SCENARIO = """
title = "digits"
task = "{file}:digits"
parameters = {{ sites = {sites} }}

[plan]
rounds = {rounds}
privacy = "none"
protection = "none"
aggregator = "mean"
cohort = {{ count = {cohort} }}
training = {{ epochs = 1, batch_size = 10, learning_rate = 0.1 }}
evaluation = {{ every = 0 }}
"""


def digits(*, sites: int) -> dict[str, ArrayTask]:
    """Create the task of each site."""
    train = load_images("digits").train
    x_NW = np.column_stack([train.pixels_NP, np.ones(len(train.labels_N))]).astype(np.float64)
    rows = np.random.default_rng(0).permutation(len(x_NW))
    parts = rows.take(np.arange(sites * EXAMPLES).reshape(sites, EXAMPLES), mode="wrap")
    return {
        f"site-{number:05}": softmax_task("digits", x_NW[part], train.labels_N[part], 0)
        for number, part in enumerate(parts)
    }


@dataclass(frozen=True, slots=True)
class Run:
    """Wall time and peak memory of one command."""

    seconds: float
    peak_mb: float


def time_simulation(engine: str, sites: int, cohort: int, rounds: int) -> Run:
    """Time ``foedus simulate`` in a subprocess. Exit with its log if it fails."""
    with tempfile.TemporaryDirectory() as folder:
        path, log = Path(folder) / "digits.toml", Path(folder) / "log"
        path.write_text(SCENARIO.format(file=Path(__file__).resolve(), sites=sites, cohort=cohort, rounds=rounds))
        command = [sys.executable, "-m", "foedus", "simulate", str(path), "--engine", engine]
        started = time.perf_counter()
        with log.open("w") as stderr:
            process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=stderr)
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - started
        if status:
            raise SystemExit(f"{' '.join(command)} failed: {log.read_text()[-1000:]}")
    return Run(seconds, usage.ru_maxrss / 1000)


def training_seconds(cohort: int) -> float:
    """Time the sequential local training of one cohort, without any simulation overhead."""
    tasks = list(digits(sites=cohort).values())
    received, training = tasks[0].initial(0), LocalTraining(**TRAINING)
    started = time.perf_counter()
    for number, task in enumerate(tasks):
        task.train(received, TrainingJob(run="", round=1, site="", training=training, seed=number))
    return time.perf_counter() - started


def measure(sites: int, cohort: int, rounds: int, repeats: int, peer: str | None) -> list[dict[str, Any]]:
    """Return the rows for start-up time and time per round at one federation size."""
    engines = ["inproc", *([peer] if peer else [])]
    startup: dict[str, list[float]] = {engine: [] for engine in engines}
    per_round: dict[str, list[float]] = {engine: [] for engine in engines}
    limits, peaks = [], []
    for _ in range(repeats):  # interleaved, so that background load affects all engines equally
        limits.append(training_seconds(cohort))
        for engine in engines:
            more = rounds * 10 if engine == "inproc" else rounds
            short, long = (time_simulation(engine, sites, cohort, count) for count in (1, 1 + more))
            startup[engine].append(short.seconds)
            per_round[engine].append((long.seconds - short.seconds) / more)
            if engine == "inproc":
                peaks.append(long.peak_mb)
    size = f"{sites} sites, {cohort} a round"
    return [
        _row(f"to the first round, {size}", startup, None, peer, max(peaks)),
        _row(f"a round, {size}", per_round, statistics.median(limits), peer, max(peaks)),
    ]


def measure_vectorised(sites: int, rounds: int, repeats: int) -> dict[str, Any]:
    """Measure the speed-up of vectorised over sequential training."""
    import torch
    from foedus.simulations.datasets.classifier import classifier

    torch.set_num_threads(1)
    task = classifier(source="digits", hidden=[])

    def run(*, together: bool) -> None:
        foedus.simulate(
            task,
            sites=sites,
            rounds=rounds,
            training=LocalTraining(**TRAINING),
            evaluation={"every": 0},
            vectorised=together,
        )

    timings = time_interleaved(
        {"together": partial(run, together=True), "alone": partial(run, together=False)}, repeats
    )
    name, cpu = f"a round, {sites} sites with torch, vectorised", timings["together"].cpu
    return make_row(name, cpu / rounds, peer="one by one", ratio_to_peer=timings["alone"].cpu / cpu)


def _row(
    name: str, timings: Mapping[str, list[float]], limit: float | None, peer: str | None, mb: float
) -> dict[str, Any]:
    seconds = statistics.median(timings["inproc"])
    ratio = statistics.median(timings[peer]) / seconds if peer else None
    return make_row(name, seconds, limit, peer=peer and "flower on ray", ratio_to_peer=ratio, peak_mb=mb)


def main() -> None:
    """Run the benchmark and print the results."""
    parser = make_parser(__doc__)
    parser.add_argument("--rounds", type=int, default=50, help="rounds per measurement")
    parser.add_argument("--repeats", type=int, default=3, help="number of measurements")
    parser.add_argument("--many", type=int, default=10_000, help="sites of the large federation; 0 skips it")
    parser.add_argument("--without-peers", action="store_true", help="skip other libraries")
    options = parser.parse_args()
    installed = all(find_spec(name) for name in ("flwr", "ray"))
    peer = "ray" if installed and not options.without_peers else None
    rows = measure(100, 10, options.rounds, options.repeats, peer)
    if options.many:
        rows += measure(options.many, 100, max(1, options.rounds // 10), 1, None)
    rows.append(measure_vectorised(100, options.rounds, options.repeats))
    if options.json:
        params = {"rounds": options.rounds, "repeats": options.repeats}
        print_json("simulate", params, machine(), rows)
        return
    for row in rows:
        comparison = f", {row['peer']} takes {row['ratio_to_peer']:.1f} times as long" if row["peer"] else ""
        memory = f"; {row['peak_mb']:.0f} MB" if row["peak_mb"] else ""
        print(f"{row['name']}: {1000 * row['seconds']:.1f} ms{comparison}{memory}")


if __name__ == "__main__":
    main()
