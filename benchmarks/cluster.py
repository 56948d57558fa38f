"""What the client's training loop costs over torch by hand, what saving and handing over cost, and the planner's order.

In one run, in turn, on the ranks of one layout after the other:

- a step of the client's loop and one of a loop written by hand for the same layout (target: at most 1.05 times);
- how long training stands still for an asynchronous checkpoint, and how long a synchronous save takes (20 %);
- what rank 0 holds at most while a model is handed over, in copies of the model (1.3);
- the order in which the planner expects layouts to be fast, and the one they are in (rank correlation at least .8).

    python benchmarks/cluster.py --width 128 --json
"""

from __future__ import annotations

import argparse
import ctypes
import gc
import json
import os
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from foedus.client_sdk.cluster.jobs.auto_layout import estimate_layout, load_or_probe
from foedus.client_sdk.cluster.jobs.site_task import SiteTask
from foedus.client_sdk.cluster.mesh import make_mesh
from foedus.client_sdk.cluster.parallel.build import parallelize_model
from foedus.client_sdk.cluster.parallel.sharded import ShardedModel
from foedus.client_sdk.cluster.state.checkpoint import CheckpointManager
from foedus.client_sdk.cluster.state.manifest import KEY_BYTES
from foedus.client_sdk.cluster.state.model_io import load_into_shards, write_trained
from foedus.client_sdk.cluster.state.shard_map import build_shard_map
from foedus.client_sdk.cluster.state.storage import open_storage
from foedus.client_sdk.cluster.state.train_state import TrainState
from foedus.client_sdk.cluster.training.trainer import train
from foedus.client_sdk.cluster_settings import ClusterSettings, ParallelLayout
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.task import TrainingJob
from foedus.client_sdk.task_source import code_sha256
from foedus.client_sdk.tasks.torch_task import TorchTask
from foedus.client_sdk.training.checkpoint import Progress
from foedus.client_sdk.training.schedule import batches
from foedus.client_sdk.training.trainer import Batches
from foedus.examples.shakespeare.model import CharacterGPT
from foedus.examples.shakespeare.task import LENGTH, task_for
from foedus.examples.shakespeare.text import ALPHABET
from foedus.modelfile import ModelFile, write_model
from foedus.plan import LocalTraining

sys.path.insert(0, str(Path(__file__).parent))
import _bare
from _ranks import on_ranks
from _timing import machine

BATCH = 16
CPU = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class Arm:
    """A layout, into how many micro-batches it cuts a step, and its loop by hand."""

    layout: ParallelLayout
    micro_batch_size: int
    by_hand: Callable[[CharacterGPT], _bare.Step]


ARMS = {
    "one process": Arm(ParallelLayout(), BATCH, _bare.one_process),
    "dp 2": Arm(ParallelLayout(dp=2), BATCH // 2, _bare.replicas),
    "dp 2, sharded": Arm(ParallelLayout(dp=2, shard=True), BATCH // 2, _bare.sharded),
    "tp 2": Arm(ParallelLayout(tp=2), BATCH, _bare.tensor_parallel),
    "pp 2": Arm(ParallelLayout(pp=2), BATCH // 4, partial(_bare.pipeline, micro_batches=4)),
}


def task_of(width: int) -> TorchTask:
    """The task that is measured; without dropout, which only the client's loop would make the same on all layouts."""
    return task_for(role="hamlet", width=width, dropped=0.0)


def laid(task: TorchTask, arm: Arm, steps: int) -> tuple[ShardedModel, Batches, TrainingJob]:
    """The task's model on this rank, its data, and a job of so many steps."""
    training = LocalTraining(steps=steps, batch_size=BATCH, optimizer="adamw", learning_rate=_bare.LEARNING_RATE)
    data = Batches(task.train_data(), BATCH, task.collate, CPU)
    sample = data.batch(range(arm.micro_batch_size))
    settings = ClusterSettings(micro_batch_size=arm.micro_batch_size)
    model = parallelize_model(task, make_mesh(arm.layout, "cpu"), settings, training, CPU, sample)
    return model, data, TrainingJob(run="run", round=1, site="site", training=training, seed=0)


def step_seconds(name: str, width: int, steps: int, repeats: int) -> dict[str, list[tuple[float, float]]]:
    """On this rank: CPU and wall seconds of so many steps, by our loop and by hand, in turn."""
    arm, task = ARMS[name], task_of(width)
    model, data, job = laid(task, arm, steps)
    torch.manual_seed(0)
    by_hand = arm.by_hand(CharacterGPT(len(ALPHABET), length=LENGTH, width=width, dropped=0.0))
    dp_rank = dist.get_rank() if arm.layout.dp > 1 else 0

    def ours() -> None:
        train(model, data, job, arm.micro_batch_size)

    def bare() -> None:
        for _, indices in batches(job.seed, len(data.examples), BATCH, 0, steps):
            per_rank = BATCH // arm.layout.dp
            by_hand(*data.batch(indices[dp_rank * per_rank : (dp_rank + 1) * per_rank].tolist()))

    works = {"ours": ours, "by hand": bare}
    seen: dict[str, list[tuple[float, float]]] = {kind: [] for kind in works}
    for repeat in range(repeats + 1):
        for kind, work in works.items():
            dist.barrier()
            cpu, wall = time.process_time(), time.perf_counter()
            work()
            taken = (time.process_time() - cpu, time.perf_counter() - wall)
            if repeat:
                seen[kind].append(taken)
    return seen


def step_row(name: str, width: int, steps: int, repeats: int) -> dict[str, Any]:
    """A step of one layout, over the one by hand: wall seconds, which both share with what else runs here."""
    ranks = on_ranks(step_seconds, ARMS[name].layout.num_ranks, name, width, steps, repeats)

    def taken(kind: str, repeat: int, place: int) -> float:
        of_ranks = [rank[kind][repeat][place] for rank in ranks]
        return (sum(of_ranks) if place == 0 else max(of_ranks)) / steps

    cpu, wall = (
        {kind: [taken(kind, repeat, place) for repeat in range(repeats)] for kind in ("ours", "by hand")}
        for place in (0, 1)
    )
    ratio = statistics.median(ours / bare for ours, bare in zip(wall["ours"], wall["by hand"], strict=True))
    return row(
        f"step, {name}",
        seconds=statistics.median(wall["ours"]),
        limit_seconds=statistics.median(wall["by hand"]),
        ratio_to_limit=ratio,
        cpu_ratio=statistics.median(cpu["ours"]) / statistics.median(cpu["by hand"]),
    )


def saving_seconds(width: int, folder: str, repeats: int) -> dict[str, list[float]]:
    """On this rank of a sharded model: how long training stands still, and how long it would for a whole save."""
    arm = ARMS["dp 2, sharded"]
    model, data, job = laid(task_of(width), arm, 1)
    train(model, data, job, arm.micro_batch_size)
    state = TrainState(parts=model.parts, optimizers=model.optimizers, aliases=model.aliases)
    saving = CheckpointManager(
        open_storage(folder, "bench"), job="0" * 64, arrangement="bench", key=bytes(KEY_BYTES), timeout_seconds=60
    )
    seen: dict[str, list[float]] = {"asynchronous": [], "synchronous": []}
    for repeat in range(2 * repeats + 2):
        kind = ("asynchronous", "synchronous")[repeat % 2]
        dist.barrier()
        begun = time.perf_counter()
        saving.save(state, Progress(num_steps=repeat + 1))
        if kind == "synchronous":
            saving.wait()
        if repeat >= 2:
            seen[kind].append(time.perf_counter() - begun)
        saving.wait()
    saving.close()
    return seen


def saving_row(width: int, repeats: int) -> dict[str, Any]:
    """How long training stands still for a checkpoint."""
    with tempfile.TemporaryDirectory() as folder:
        ranks = on_ranks(saving_seconds, 2, width, folder, repeats)
    stall, whole = (
        statistics.median(max(rank[kind][repeat] for rank in ranks) for repeat in range(repeats))
        for kind in ("asynchronous", "synchronous")
    )
    return row("checkpoint: training stands still", seconds=stall, limit_seconds=whole, ratio_to_limit=stall / whole)


def handed_over(width: int, folder: str) -> dict[str, float]:
    """On this rank: by how many copies of the model its memory grows while one is installed and collected."""
    arm, task = ARMS["dp 2, sharded"], task_of(width)
    model, _, _ = laid(task, arm, 1)
    holdings = build_shard_map(model.parts, task.layout(), model.aliases)
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)  # memory that was freed and kept would hide what the hand-over takes
    path = Path(folder) / "received.safetensors"
    size = path.stat().st_size
    received = ModelFile.open(path) if dist.get_rank() == 0 else None
    with _PeakMemory() as peak:
        load_into_shards(holdings, received)
        write_trained(Path(folder) / "trained.safetensors", holdings, received)
    return {"copies": peak.grown / size, "mb": size / 1e6}


class _PeakMemory:
    """By how many bytes this process's memory grows at most inside the block, looked at every millisecond."""

    def __enter__(self) -> _PeakMemory:
        self._before = self._most = _resident_bytes()
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()

    @property
    def grown(self) -> int:
        return self._most - self._before

    def _watch(self) -> None:
        while not self._done.wait(0.001):
            self._most = max(self._most, _resident_bytes())


def _resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def handover_row(width: int) -> dict[str, Any]:
    """What rank 0 holds beside its own part of the model."""
    with tempfile.TemporaryDirectory() as folder:
        write_model(Path(folder) / "received.safetensors", task_of(width).initial(0))
        first, *_ = on_ranks(handed_over, 2, width, folder)
    return row("hand-over: copies of the model on rank 0", ratio_to_limit=first["copies"], peak_mb=first["mb"])


PLANNED = (
    ParallelLayout(),
    ParallelLayout(dp=2),
    ParallelLayout(dp=2, shard=True),
    ParallelLayout(tp=2),
    ParallelLayout(pp=2),
    ParallelLayout(dp=4),
    ParallelLayout(dp=2, tp=2),
    ParallelLayout(dp=2, pp=2),
)
PLANNED_MICRO = BATCH // 4


def planned_seconds(layout: ParallelLayout, width: int, steps: int, repeats: int) -> float:
    """On this rank: what a step takes in a layout."""
    model, data, job = laid(task_of(width), Arm(layout, PLANNED_MICRO, _bare.one_process), steps)
    seen = []
    for repeat in range(repeats + 1):
        dist.barrier()
        begun = time.perf_counter()
        train(model, data, job, PLANNED_MICRO)
        if repeat:
            seen.append((time.perf_counter() - begun) / steps)
    return statistics.median(seen)


def planner_row(width: int, steps: int, repeats: int) -> dict[str, Any]:
    """How far the order of layouts that the planner expects is the one they are in (Spearman)."""
    entry = TaskEntry(
        entry="foedus.examples.shakespeare.task:task_for",
        parameters={"role": "hamlet", "width": width, "dropped": 0.0},
    )
    settings = ClusterSettings(micro_batch_size=PLANNED_MICRO, processes_per_machine=4)
    training = LocalTraining(steps=steps, batch_size=BATCH, optimizer="adamw", learning_rate=_bare.LEARNING_RATE)
    with tempfile.TemporaryDirectory() as name:
        home = Path(name)
        task = SiteTask(
            name="shakespeare",
            entry=entry,
            code_sha256=code_sha256(entry.entry, home),
            base_folder=home,
            folder=home / "cluster",
            settings=settings,
        )
        site = load_or_probe(task, training)
    predicted = [estimate_layout(site, layout, settings, training).seconds for layout in PLANNED]
    measured = [max(on_ranks(planned_seconds, layout.num_ranks, layout, width, steps, repeats)) for layout in PLANNED]
    layouts = {
        json.dumps(layout.model_dump(exclude_defaults=True)): {"predicted": expects, "measured": takes}
        for layout, expects, takes in zip(PLANNED, predicted, measured, strict=True)
    }
    return row("planner: rank correlation of steps", correlation=_spearman(predicted, measured)) | {"layouts": layouts}


def _spearman(first: Sequence[float], second: Sequence[float]) -> float:
    places = [np.argsort(np.argsort(values)) for values in (first, second)]
    return float(np.corrcoef(*places)[0, 1])


def row(name: str, **figures: float | None) -> dict[str, Any]:
    """One line of the result."""
    empty = dict.fromkeys(("seconds", "limit_seconds", "ratio_to_limit", "peer", "ratio_to_peer", "peak_mb"))
    return {"name": name, **empty, **figures}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=128, help="of the GPT")
    parser.add_argument("--steps", type=int, default=10, help="in one measurement")
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--only", choices=[*ARMS, "saving", "hand-over", "planner"], help="one subject alone")
    parser.add_argument("--json", action="store_true", help="print JSON alone")
    asked = parser.parse_args()
    subjects: dict[str, Callable[[], dict[str, Any]]] = {
        name: partial(step_row, name, asked.width, asked.steps, asked.repeats) for name in ARMS
    }
    subjects["saving"] = partial(saving_row, 4 * asked.width, asked.repeats)
    subjects["hand-over"] = partial(handover_row, 8 * asked.width)
    subjects["planner"] = partial(planner_row, 2 * asked.width, asked.steps, asked.repeats)
    rows = [measure() for name, measure in subjects.items() if asked.only in (None, name)]
    params = {name: value for name, value in vars(asked).items() if name != "json"}
    print(json.dumps({"benchmark": "cluster", "params": params, "machine": machine(), "rows": rows}, indent=2))


if __name__ == "__main__":
    main()
