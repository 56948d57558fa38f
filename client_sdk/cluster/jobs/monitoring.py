"""Set up a job's training monitor from ``[cluster.observe]``."""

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
from ..monitor.sinks import JsonLinesSink, PrometheusFile, Sink, TensorBoard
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
    """Create this rank's monitor and close it on exit. Only rank 0 writes to the sinks.

    ``sample`` is a batch of ``sample_size`` examples, used to count FLOPs and tokens.
    """
    settings = job.settings.observe
    peak = settings.peak_flops or peak_flops(model.device)
    workload = Workload(
        layout=model.mesh.layout,
        device=model.device,
        micro_batch_size=micro_batch_size,
        gradient_bytes=float(sum(p.numel() * p.element_size() for p in list_trainable(model))),
        flops_per_example=step_flops(task, sample, sample_size) if peak else None,
        peak_flops=peak,
        tokens_per_example=count_tokens(sample),
    )
    monitor = TrainingMonitor(
        workload, settings, open_sinks(settings, {"task": job.task, "run": job.run}) if rank == 0 else ()
    )
    try:
        yield monitor
    finally:
        monitor.close()


def open_sinks(settings: ObserveSettings, labels: dict[str, str]) -> tuple[Sink, ...]:
    """Open the configured metric sinks. Raise ``ConfigError`` if TensorBoard is configured but not installed."""
    sinks: list[Sink] = []
    if settings.json_lines is not None:
        sinks.append(JsonLinesSink(Path(settings.json_lines)))
    if settings.prometheus is not None:
        sinks.append(PrometheusFile(Path(settings.prometheus), labels))
    if settings.tensorboard is not None:
        sinks.append(TensorBoard.open(Path(settings.tensorboard)))
    return tuple(sinks)
