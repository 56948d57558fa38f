"""Records a timeline of a few steps on every rank, as ``torch.profiler`` has it. Runs in ranks."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch.profiler import ProfilerActivity, profile, schedule

from ....core.files import storage_errors
from ....errors import ConfigError
from ...task import TrainingJob
from ...tasks.torch_task import require_sized
from ...training.trainer import Batches
from ..collective_errors import run_on_all_ranks, run_on_rank_0
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..mesh import make_mesh
from ..model.micro_batches import micro_batch_size
from ..monitor.observe import StepReport
from ..parallel.build import parallelize_model
from ..training.trainer import train
from .site_task import load_rank_task, load_sample_batch

WARMUP_STEPS = 2  # not recorded: they start up what later steps find


@dataclass(frozen=True, slots=True)
class ProfilerObserver:
    """An ``Observer`` that tells the profiler where a step ends."""

    profiler: Any

    @contextmanager
    def observe_step(self, _step: int) -> Iterator[None]:
        """Nothing around a step."""
        yield

    def on_step_end(self, _report: StepReport) -> None:
        """The next step."""
        self.profiler.step()


def run_profile_job(rank: RankContext) -> None:
    """Train the model as built for the job's steps; each rank writes its timeline into the job's folder.

    Raises:
        ConfigError: the task cannot be trained in this layout, or has fewer examples than it needs.
    """
    task, device = load_rank_task(rank)
    job = rank.local.job
    examples = require_sized(task.train_data(), task.name)
    if job.training is None or not job.training.steps or not len(examples):
        raise ConfigError(f"task {task.name!r} has no examples to record steps of")
    size = micro_batch_size(job.settings, job.layout, job.training.batch_size)
    sample = load_sample_batch(task, examples, size)
    mesh = make_mesh(rank.generation.layout, device.type)
    model = parallelize_model(task, mesh, job.settings, job.training, device, sample)
    data = Batches(examples, job.training.batch_size, task.collate, device)
    order = TrainingJob(run="profile", round=1, site=job.site, training=job.training, seed=job.seed)
    activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if device.type == "cuda" else [])]
    steps = schedule(wait=0, warmup=WARMUP_STEPS, active=job.training.steps - WARMUP_STEPS, repeat=1)
    with profile(activities=activities, schedule=steps) as profiler:
        train(model, data, order, size, observer=ProfilerObserver(profiler))
    path = trace_path(rank.folder.path, dist.get_rank())
    run_on_all_ranks(lambda: profiler.export_chrome_trace(str(path)), f"writing {path}")
    run_on_rank_0(lambda: rank.folder.commit(JobResult(num_examples=0, metrics={})), "writing the result")


def trace_path(folder: Path, rank: int) -> Path:
    """Where a rank's timeline is."""
    return folder / f"rank-{rank}.trace.json"


def merge_traces(timelines: Sequence[Path], target: Path) -> None:
    """One timeline of all ranks, each as a process of its own, on a common clock.

    Raises:
        StoreError: a file cannot be read or written.
    """
    events: list[dict[str, Any]] = []
    with storage_errors(f"writing {target}"):
        for rank, path in enumerate(timelines):
            trace = json.loads(path.read_text())
            offset = trace.get("baseTimeNanoseconds", 0) / 1e3
            for event in trace["traceEvents"]:
                if "ts" in event:
                    event["ts"] += offset
                if isinstance(event.get("pid"), int):
                    event["pid"] = rank
                events.append(event)
            events.append({"name": "process_name", "ph": "M", "pid": rank, "args": {"name": f"rank {rank}"}})
        target.write_text(json.dumps({"traceEvents": events}))
