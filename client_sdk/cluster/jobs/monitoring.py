"""Set up a job's training monitor from ``[cluster.observe]``.

Waiting alone does not justify lossy compression. It may come from latency, tensor parallelism or a pipeline's idle
time, none of which smaller gradients reduce. The time that bfloat16 gradients would save is therefore measured on the
links between the replicas.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from ...config.cluster import ObserveSettings
from ...tasks.torch_task import TorchTask
from ..elastic.rank import RankContext
from ..mesh import Mesh
from ..monitor.breakdown import host_barrier
from ..monitor.congestion import Footprint
from ..monitor.devices import peak_flops
from ..monitor.flops import count_tokens, step_flops
from ..monitor.history import MonitorHistory
from ..monitor.sinks import JsonLinesSink, PrometheusFile, Sink, TensorBoard
from ..monitor.watch import TrainingMonitor, Workload
from ..parallel.compression import CastingReduceScatter, compress_gradients
from ..parallel.gradient_norm import to_local
from ..parallel.sharded import ShardedModel
from ..training.step import list_trainable

MAX_VALUES = 1 << 20  # the result for more gradients is extrapolated


@contextmanager
def monitor_job(
    rank: RankContext,
    task: TorchTask,
    model: ShardedModel,
    sample: Any,
    sample_size: int,
    micro_batch_size: int,
) -> Iterator[TrainingMonitor]:
    """Create this rank's monitor and close it on exit. Only rank 0 writes to the sinks.

    ``sample`` is a batch of ``sample_size`` examples, used to count FLOPs and tokens.
    """
    job = rank.local.job
    settings = job.settings.observe
    peak = settings.peak_flops or peak_flops(model.device)
    workload = Workload(
        layout=model.mesh.layout,
        device=model.device,
        micro_batch_size=micro_batch_size,
        footprint=measure_footprint(model),
        flops_per_example=step_flops(task, sample, sample_size) if peak else None,
        peak_flops=peak,
        tokens_per_example=count_tokens(sample),
        probe_link=make_link_probe(model) if job.settings.compression == "auto" else None,
    )
    sinks = open_sinks(settings, {"task": job.task, "run": job.run}) if rank.env.rank == 0 else ()
    monitor = TrainingMonitor(workload, settings, sinks, _recall_history(rank, micro_batch_size))
    try:
        yield monitor
    finally:
        monitor.close()


def measure_footprint(model: ShardedModel) -> Footprint:
    """Return the unsharded size of this rank's part of the model, which without a pipeline is the same on all ranks."""
    weights = sum(p.numel() * p.element_size() for part in model.parts for p in part.parameters())
    gradients = sum(p.numel() * p.element_size() for p in list_trainable(model))
    return Footprint(weights, gradients, model.mesh.layout.num_ranks if model.device.type == "cpu" else 1)


def make_link_probe(model: ShardedModel) -> Callable[[], float] | None:
    """Return ``Workload.probe_link`` for this model, or None without replicas."""
    layout = model.mesh.layout
    if layout.dp == 1:
        return None
    num_local = sum(to_local(p).numel() for p in list_trainable(model) if p.dtype == torch.float32)
    return partial(measure_compression_saving, model.mesh, model.device, num_local * (layout.dp if layout.shard else 1))


def _recall_history(rank: RankContext, micro_batch_size: int) -> MonitorHistory:
    """Return the history of the previous training job, or a new one if that job had other settings."""
    job, resident = rank.local.job, rank.resident
    key = (job.run, job.task, job.settings, rank.generation.layout, micro_batch_size)
    if resident.history_key != key:
        resident.history, resident.history_key = MonitorHistory(), key
    return resident.history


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


def measure_compression_saving(mesh: Mesh, device: torch.device, num_values: int) -> float:
    """Return the seconds that compression saves in one reduction of this rank's ``num_values`` float32 gradients.

    Collective. All ranks return the same value, which is that of the slowest group of replicas.
    """
    most = torch.tensor(num_values)
    dist.all_reduce(most, dist.ReduceOp.MAX)
    num_probed = min(int(most), MAX_VALUES) // mesh.layout.dp * mesh.layout.dp
    if not num_probed:
        return 0.0
    values = torch.zeros(num_probed, dtype=torch.float32, device=device)
    seconds = torch.tensor([_time_reduction(values, mesh, compress) for compress in (False, True)])
    dist.all_reduce(seconds, dist.ReduceOp.MAX)
    plain, compressed = seconds.tolist()
    return float(max(0.0, plain - compressed) * int(most) / num_probed)


def _time_reduction(values: torch.Tensor, mesh: Mesh, compress: bool) -> float:
    host_barrier()
    started = time.perf_counter()
    if mesh.layout.shard:
        shard = values.new_empty(len(values) // mesh.layout.dp)
        CastingReduceScatter(compress)(shard, values, mesh.dp_group, dist.ReduceOp.SUM)
    else:
        sent = compress_gradients(values) if compress else values
        dist.all_reduce(sent, group=mesh.dp_group)
        values.copy_(sent)
    if values.is_cuda:
        torch.cuda.synchronize(values.device)
    return time.perf_counter() - started
