"""A task of this site, and how its ranks are sent to measure something."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch

from ....errors import ConfigError
from ....plan import LocalTraining
from ...cluster_settings import ClusterSettings, ParallelLayout
from ...config import TaskEntry
from ...task import never_stop, no_report
from ...task_source import load_task, require_code
from ...tasks.torch_task import BUILD_SEED, TorchTask
from ...training.rng import isolated_randomness
from ...training.trainer import Examples
from ..elastic.job_folder import ClusterJob, JobFolder, LocalJob, job_folder
from ..elastic.launch import launch
from ..elastic.rank import RankContext


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteTask:
    """A task of this site, as its ranks find it.

    Attributes:
        name: of the task.
        entry: where its code is; ``code_sha256`` the digest of that.
        base_folder: the site's home.
        folder: the cluster's, in there.
        settings: the cluster's.
    """

    name: str
    entry: TaskEntry
    code_sha256: str
    base_folder: Path
    folder: Path
    settings: ClusterSettings


@contextmanager
def run_measurement_job(
    task: SiteTask,
    kind: Literal["probe", "profile"],
    layout: ParallelLayout,
    settings: ClusterSettings,
    training: LocalTraining,
    report: Callable[[int], None] = no_report,
) -> Iterator[JobFolder]:
    """The folder of a job that only measures, once its ranks are done.

    ``report`` is called again and again, with how far they are. What it raises ends them.

    Raises:
        FoedusError: they failed.
    """
    job = ClusterJob(
        kind=kind,
        task=task.name,
        code_sha256=task.code_sha256,
        received_sha256="",
        layout=layout,
        settings=settings,
        training=training,
    )
    local = LocalJob(job=job, entry=task.entry, base_folder=task.base_folder)
    with job_folder(task.folder / "jobs") as folder:
        launch(local, folder, task.folder / "dumps", report=report, should_stop=never_stop)
        yield folder


def load_rank_task(rank: RankContext) -> tuple[TorchTask, torch.device]:
    """In a rank: the job's task, and where this rank computes.

    Raises:
        ConfigError: it is no torch task, its code is not the client's, or the device is missing.
    """
    local = rank.local
    require_code(local.entry.entry, local.base_folder, local.job.code_sha256)
    task = load_task(local.entry.entry, local.entry.parameters, local.base_folder)
    if not isinstance(task, TorchTask):
        raise ConfigError(f"task {task.name!r} is a {type(task).__name__}; only a TorchTask has a layout")
    device = task.checked_device
    if device.type != "cuda":
        return task, device
    if rank.env.local_rank >= torch.cuda.device_count():
        raise ConfigError(
            f"this machine has {torch.cuda.device_count()} GPUs, task {task.name!r} was to train on number "
            f"{rank.env.local_rank}, counted from 0",
            hint="choose a smaller layout, more machines, or processes_per_machine no larger than that",
        )
    return task, torch.device("cuda", rank.env.local_rank)


def load_sample_batch(task: TorchTask, examples: Examples, size: int) -> Any:
    """The first ``size`` examples, or all if they are fewer, as a batch on the CPU, the same on every rank.

    The site's own code may draw where it loads examples.
    """
    with isolated_randomness(BUILD_SEED, torch.device("cpu")):
        return task.collate([examples[index] for index in range(min(size, len(examples)))])
