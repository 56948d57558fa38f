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

from ....core.files import storing
from ....errors import ConfigError
from ...task import TrainingJob
from ...tasks.torch_task import sized
from ...training.trainer import Batches
from ..collective_errors import from_rank_0, together
from ..elastic.job_folder import Result
from ..elastic.rank import Rank
from ..mesh import make_mesh
from ..model.micro_batches import micro_batch_size
from ..monitor.observe import StepReport
from ..parallel.build import build
from ..training.trainer import train
from .site_task import first_batch, task_of

WARM_STEPS = 2  # not recorded: they start up what later steps find


@dataclass(frozen=True, slots=True)
class Recorder:
    """An ``Observer`` that tells the profiler where a step ends."""

    profiler: Any

    @contextmanager
    def watching(self, _step: int) -> Iterator[None]:
        """Nothing around a step."""
        yield

    def stepped(self, _report: StepReport) -> None:
        """The next step."""
        self.profiler.step()


def perform(rank: Rank) -> None:
    """Train the model as built for the job's steps; each rank writes its timeline into the job's folder.

    Raises:
        ConfigError: the task cannot be trained in this layout, or has fewer examples than it needs.
    """
    task, device = task_of(rank)
    job = rank.local.job
    examples = sized(task.train_data(), task.name)
    if job.training is None or not job.training.steps or not len(examples):
        raise ConfigError(f"task {task.name!r} has no examples to record steps of")
    size = micro_batch_size(job.settings, job.layout, job.training.batch_size)
    sample = first_batch(task, examples, size)
    mesh = make_mesh(rank.generation.layout, device.type)
    model = build(task, mesh, job.settings, job.training, device, sample)
    data = Batches(examples, job.training.batch_size, task.collate, device)
    order = TrainingJob(run="profile", round=1, site=job.site, training=job.training, seed=job.seed)
    activities = [ProfilerActivity.CPU, *([ProfilerActivity.CUDA] if device.type == "cuda" else [])]
    steps = schedule(wait=0, warmup=WARM_STEPS, active=job.training.steps - WARM_STEPS, repeat=1)
    with profile(activities=activities, schedule=steps) as profiler:
        train(model, data, order, size, observer=Recorder(profiler))
    path = timeline_of(rank.folder.path, dist.get_rank())
    together(lambda: profiler.export_chrome_trace(str(path)), f"writing {path}")
    from_rank_0(lambda: rank.folder.commit(Result(num_examples=0, metrics={})), "writing the result")


def timeline_of(folder: Path, rank: int) -> Path:
    """Where a rank's timeline is."""
    return folder / f"rank-{rank}.trace.json"


def merge(timelines: Sequence[Path], target: Path) -> None:
    """One timeline of all ranks, each as a process of its own, on a common clock.

    Raises:
        StoreError: a file cannot be read or written.
    """
    events: list[dict[str, Any]] = []
    with storing(f"writing {target}"):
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
