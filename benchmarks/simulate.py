"""How long a round of a simulated federation takes: in foedus' own engine, the training alone, and in Flower on Ray.

    python benchmarks/simulate.py [--rounds 50] [--repeats 3] [--without-peers] [--json]

Sites share scikit-learn's digits, over and over where there are more sites than that feeds, and train a logistic model
for an epoch. Each run is a ``foedus simulate`` of its own. One of a single round says how long it takes to the first;
what a longer one takes beyond that, how long a round does. foedus' own engine does ten times as many rounds. The last
row is of the same model in torch, in this process: CPU time of sites that are trained together, and one by one.
"""

from __future__ import annotations

import argparse
import json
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

sys.path.insert(0, str(Path(__file__).parent))
from _timing import in_turn, machine

EXAMPLES = 14  # of each site
TRAINING = {"epochs": 1, "batch_size": 10, "learning_rate": 0.1}
SCENARIO = """
title = "digits"
task = "{file}:digits"
parameters = {{ sites = {sites} }}

[plan]
rounds = {rounds}
cohort = {{ count = {cohort} }}
training = {{ epochs = 1, batch_size = 10, learning_rate = 0.1 }}
evaluation = {{ every = 0 }}
"""


def digits(*, sites: int) -> dict[str, ArrayTask]:
    """The task of every site."""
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
    """What one command took."""

    seconds: float
    peak_mb: float


def simulated(engine: str, sites: int, cohort: int, rounds: int) -> Run:
    """``foedus simulate``, seen from outside.

    Raises:
        SystemExit: it failed, with what it said.
    """
    with tempfile.TemporaryDirectory() as folder:
        path, log = Path(folder) / "digits.toml", Path(folder) / "log"
        path.write_text(SCENARIO.format(file=Path(__file__).resolve(), sites=sites, cohort=cohort, rounds=rounds))
        command = [sys.executable, "-m", "foedus", "simulate", str(path), "--engine", engine]
        began = time.perf_counter()
        with log.open("w") as told:
            process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=told)
        _, status, usage = os.wait4(process.pid, 0)
        seconds = time.perf_counter() - began
        if status:
            raise SystemExit(f"{' '.join(command)} failed: {log.read_text()[-1000:]}")
    return Run(seconds, usage.ru_maxrss / 1000)


def training_seconds(cohort: int) -> float:
    """What a round's sites take to train, one after the other, with nothing around it."""
    tasks = list(digits(sites=cohort).values())
    received, training = tasks[0].initial(0), LocalTraining(**TRAINING)
    began = time.perf_counter()
    for number, task in enumerate(tasks):
        task.train(received, TrainingJob(run="", round=1, site="", training=training, seed=number))
    return time.perf_counter() - began


def measured(sites: int, cohort: int, rounds: int, repeats: int, peer: str | None) -> list[dict[str, Any]]:
    """Rows for one size of federation: the first round, and every further one."""
    engines = ["inproc", *([peer] if peer else [])]
    firsts: dict[str, list[float]] = {engine: [] for engine in engines}
    others: dict[str, list[float]] = {engine: [] for engine in engines}
    limits, peaks = [], []
    for _ in range(repeats):  # in turn, so that what else runs on the machine falls on all of them alike
        limits.append(training_seconds(cohort))
        for engine in engines:
            more = rounds * 10 if engine == "inproc" else rounds
            short, long = (simulated(engine, sites, cohort, of) for of in (1, 1 + more))
            firsts[engine].append(short.seconds)
            others[engine].append((long.seconds - short.seconds) / more)
            if engine == "inproc":
                peaks.append(long.peak_mb)
    size = f"{sites} sites, {cohort} a round"
    return [
        _row(f"to the first round, {size}", firsts, None, peer, max(peaks)),
        _row(f"a round, {size}", others, statistics.median(limits), peer, max(peaks)),
    ]


def vectorised(sites: int, rounds: int, repeats: int) -> dict[str, Any]:
    """What sites trained together save."""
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

    taken = in_turn({"together": partial(run, together=True), "alone": partial(run, together=False)}, repeats)
    return {
        "name": f"a round, {sites} sites with torch, vectorised",
        "seconds": taken["together"].cpu / rounds,
        "limit_seconds": None,
        "ratio_to_limit": None,
        "peer": "one by one",
        "ratio_to_peer": taken["alone"].cpu / taken["together"].cpu,
        "peak_mb": None,
    }


def _row(
    name: str, taken: Mapping[str, list[float]], limit: float | None, peer: str | None, mb: float
) -> dict[str, Any]:
    seconds = statistics.median(taken["inproc"])
    return {
        "name": name,
        "seconds": seconds,
        "limit_seconds": limit,
        "ratio_to_limit": None if limit is None else seconds / limit,
        "peer": peer and "flower on ray",
        "ratio_to_peer": statistics.median(taken[peer]) / seconds if peer else None,
        "peak_mb": mb,
    }


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=50)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--many", type=int, default=10_000, help="sites of the large federation; 0 leaves it out")
    parser.add_argument("--without-peers", action="store_true")
    parser.add_argument("--json", action="store_true", help="print the JSON object alone")
    options = parser.parse_args()
    installed = all(find_spec(name) for name in ("flwr", "ray"))
    peer = "ray" if installed and not options.without_peers else None
    rows = measured(100, 10, options.rounds, options.repeats, peer)
    if options.many:
        rows += measured(options.many, 100, max(1, options.rounds // 10), 1, None)
    rows.append(vectorised(100, options.rounds, options.repeats))
    if options.json:
        params = {"rounds": options.rounds, "repeats": options.repeats}
        print(json.dumps({"benchmark": "simulate", "params": params, "machine": machine(), "rows": rows}))
        return
    for row in rows:
        beside = f", {row['peer']} takes {row['ratio_to_peer']:.1f} times as long" if row["peer"] else ""
        memory = f"; {row['peak_mb']:.0f} MB" if row["peak_mb"] else ""
        print(f"{row['name']}: {1000 * row['seconds']:.1f} ms{beside}{memory}")


if __name__ == "__main__":
    main()
