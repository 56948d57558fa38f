"""Watches a job: what its settings ask to be recorded, where."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ...cluster_settings import ObserveSettings
from ...tasks.torch_task import TorchTask
from ..elastic.job_folder import ClusterJob
from ..monitor.devices import peak_flops
from ..monitor.flops import count_tokens, step_flops
from ..monitor.sinks import JsonLines, PrometheusFile, Sink, TensorBoard
from ..monitor.watch import TrainingMonitor, Workload
from ..parallel.sharded import ShardedModel
from ..training.step import list_trainable


@contextmanager
def monitor_job(
    job: ClusterJob,
    rank: int,
    task: TorchTask,
    model: ShardedModel,
    sample: Any,
    sample_size: int,
    micro_batch_size: int,
) -> Iterator[TrainingMonitor]:
    """The job's observer on this rank, closed at the end.

    Args:
        job: which, and how it is to be observed.
        rank: this one; 0 keeps the record.
        task: the job's.
        model: what this rank holds.
        sample: a batch of ``sample_size`` examples.
        micro_batch_size: as in training.

    Raises:
        ConfigError: TensorBoard is asked for, but not installed.
    """
    settings = job.settings.observe
    peak = settings.peak_flops or peak_flops(model.device)
    watched = Workload(
        layout=model.mesh.layout,
        device=model.device,
        micro_batch_size=micro_batch_size,
        gradient_bytes=float(sum(p.numel() * p.element_size() for p in list_trainable(model))),
        flops_per_example=step_flops(task, sample, sample_size) if peak else None,
        peak_flops=peak,
        tokens_per_example=count_tokens(sample),
    )
    watch = TrainingMonitor(
        watched, settings, open_sinks(settings, {"task": job.task, "run": job.run}) if rank == 0 else ()
    )
    try:
        yield watch
    finally:
        watch.close()


def open_sinks(settings: ObserveSettings, labels: dict[str, str]) -> tuple[Sink, ...]:
    """Where the settings want observations, with these labels of every number.

    Raises:
        ConfigError: TensorBoard is asked for, but not installed.
    """
    found: list[Sink] = []
    if settings.json_lines is not None:
        found.append(JsonLines(Path(settings.json_lines)))
    if settings.prometheus is not None:
        found.append(PrometheusFile(Path(settings.prometheus), labels))
    if settings.tensorboard is not None:
        found.append(TensorBoard.open(Path(settings.tensorboard)))
    return tuple(found)
