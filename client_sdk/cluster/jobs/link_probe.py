"""Measure how much time bfloat16 gradients would save on the links between the replicas.

Waiting alone does not justify lossy compression. It may come from latency, tensor parallelism or a pipeline's idle
time, none of which smaller gradients reduce.
"""

from __future__ import annotations

import time

import torch
import torch.distributed as dist

from ..mesh import Mesh
from ..monitor.breakdown import host_barrier
from ..parallel.compression import CastingReduceScatter, compress_gradients

MAX_VALUES = 1 << 20  # the result for more gradients is extrapolated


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
