"""Helpers shared by a site's distributed jobs: task loading, sample batches and launching measurement jobs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal

import torch

from ....core.configuration import validate
from ....errors import ConfigError
from ....plan import LocalTraining
from ...config import TaskEntry
from ...config.cluster import ClusterSettings, ParallelLayout
from ...config.data_rules import Imitation
from ...config.devices.choice import SiteDevice, is_left_to_site, resolve_auto
from ...task import never_stop, no_report
from ...tasks.entry import load_task, require_code
from ...tasks.placement import set_device
from ...tasks.synthetic_records import SyntheticRecords
from ...tasks.torch_task import BUILD_SEED, TorchTask
from ...training.datasets import Data
from ...training.loading import Batches
from ...training.rng import isolated_randomness
from ..elastic.job_folder import ClusterJob, JobFolder, LocalJob, job_folder
from ..elastic.launch import launch
from ..elastic.rank import RankContext


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteTask:
    """A task from ``site.toml`` with the information needed to launch ranks for it.

    ``base_folder`` is the site home, and ``folder`` is the cluster folder inside it. ``max_micro_batch_size`` is
    the task's own limit, which applies unless ``settings`` has a micro-batch size. ``ClusterJob`` explains the others.
    """

    name: str
    entry: TaskEntry
    code_sha256: str
    base_folder: Path
    folder: Path
    settings: ClusterSettings
    max_micro_batch_size: int | None = None
    device: Literal["cpu", "cuda"] = "cpu"
    imitation: Imitation | None = None


@contextmanager
def run_measurement_job(
    task: SiteTask,
    kind: Literal["probe", "profile"],
    layout: ParallelLayout,
    settings: ClusterSettings,
    training: LocalTraining,
    report: Callable[[int], None] = no_report,
) -> Iterator[JobFolder]:
    """Run a probe or profile job and yield its folder. ``report`` receives progress and may raise to cancel."""
    job = ClusterJob(
        kind=kind,
        task=task.name,
        code_sha256=task.code_sha256,
        received_sha256="",
        layout=layout,
        settings=settings,
        training=training,
        device=task.device,
        imitation=task.imitation,
    )
    local = LocalJob(job=job, entry=task.entry, base_folder=task.base_folder)
    with job_folder(task.folder / "jobs") as folder:
        launch(local, folder, task.folder / "dumps", report=report, should_stop=never_stop)
        yield folder


def load_rank_task(rank: RankContext) -> tuple[TorchTask, torch.device]:
    """Load the job's task inside a rank and select the rank's device.

    Raises:
        ConfigError: If the task is not a ``TorchTask``, its code differs from the client's, or the device is missing.
    """
    local = rank.local
    require_code(local.entry.entry, local.base_folder, local.job.code_sha256)
    task = load_task(local.entry.entry, local.entry.parameters, local.base_folder)
    if not isinstance(task, TorchTask):
        raise ConfigError(
            f"task {task.name!r} is a {type(task).__name__}; "
            "only a TorchTask can have a layout for distributed training"
        )
    if is_left_to_site(task.device):  # all machines must agree
        set_device(task, SiteDevice(local.job.device))
    if local.job.imitation is not None:
        task = SyntheticRecords(task, local.job.imitation).build_task()
    device = task.checked_device
    if device.type != "cuda":
        return task, device
    if rank.env.local_rank >= torch.cuda.device_count():
        raise ConfigError(
            f"this machine has {torch.cuda.device_count()} GPUs, but task {task.name!r} needs "
            f"cuda:{rank.env.local_rank}",
            hint="use a smaller layout, add machines, or set cluster.processes_per_machine to the number of GPUs"
            + (', or devices = "cpu" to run the ranks on CPUs' if is_left_to_site(task.device) else ""),
        )
    return task, torch.device("cuda", rank.env.local_rank)


def read_device_type(task: TorchTask) -> Literal["cpu", "cuda"]:
    """Return the type of the task's device. The ranks check that their machines have it."""
    return "cuda" if str(resolve_auto(task.device)).startswith("cuda") else "cpu"


def apply_task_precision(settings: ClusterSettings, task: TorchTask) -> ClusterSettings:
    """Use the task's precision unless the settings have one; raise ``ConfigError`` if PowerSGD rules it out."""
    if settings.precision != "as-built" or task.precision == "as-built":
        return settings
    values = settings.model_dump(exclude_unset=True) | {"precision": task.precision}
    return validate(ClusterSettings, values, f"[cluster] with the precision of task {task.name!r}")


def load_sample_batch(task: TorchTask, data: Data, size: int) -> Any:
    """Collate up to ``size`` leading examples on the CPU. A fixed seed makes random augmentation equal on all ranks.

    ``data`` is the task's data or its ``Batches``. Returns None if there are no examples. If the examples cannot be
    loaded, copies of the first readable one take their place: under DP-SGD, no record may make a job fail.
    """
    cpu = torch.device("cpu")
    batches = replace(data, batch_size=size) if isinstance(data, Batches) else task.batches(data, size, cpu)
    with isolated_randomness(BUILD_SEED, cpu):
        draw = next(batches.draws(), None)
        if draw is None:
            return None
        try:
            return batches.load(draw[:size])
        except Exception:
            for index in () if batches.is_stream else range(len(batches.examples)):
                with suppress(Exception):
                    return batches.load([index] * len(draw[:size]))
            raise
