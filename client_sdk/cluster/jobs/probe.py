"""Measures what the planner needs: the task's blocks, this site's devices and links. Runs in ranks: one alone, and all
at once, as in training, where processes share cores and links. Ranks that are asked to stop leave no result.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Sequence
from functools import partial

import torch
import torch.distributed as dist
from torch import nn

from ....errors import ConfigError
from ...tasks.torch_task import require_sized
from ..collective_errors import JobCancelled, check_cancelled, run_on_rank_0
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..model.blocks import find_blocks
from ..model.proxy import capture_inputs
from ..parallel.tensor_check import BlockSharding, probe_tp_degrees
from ..planner.hardware import fit_link, usable_bytes
from .probe_blocks import BlockProfiler, ModelProfile, profile_model
from .probe_overheads import time_dtensor_overhead, time_optimizer
from .probe_result import ProbedBlock, ProbedSite, write_probe
from .site_task import load_rank_task, load_sample_batch
from .timing import time_on_all_ranks

SMALL_BYTES, LARGE_BYTES = 1 << 14, 1 << 24
CPU_SHARE = 0.8  # of a machine's free memory that its ranks may fill


def run_probe_job(rank: RankContext) -> None:
    """Measure, together with the other ranks; rank 0 leaves the probe in the job's folder.

    Raises:
        ConfigError: the task cannot be trained here.
    """
    task, device = load_rank_task(rank)
    job = rank.local.job
    if job.training is None:
        raise ConfigError("job.json asks for measuring, but does not say for which training")
    examples = require_sized(task.train_data(), task.name)
    if not len(examples):
        raise ConfigError(f"task {task.name!r} has no examples to measure with")
    largest = min(job.training.batch_size, len(examples))
    sample = load_sample_batch(task, examples, min(2, largest))
    per_machine = max(1, dist.get_world_size() // job.settings.machines)
    model = task.fresh()
    names = find_blocks(model, task.blocks, capture_inputs(task.loss, sample))
    tp, shares = probe_tp_degrees(task, names, sample, per_machine)
    memory = _memory(device, per_machine)
    walk = BlockProfiler(
        model=model,
        names=names,
        loss=task.loss,
        settings=job.settings,
        device=device,
        passed=_telling(rank),
    )
    try:
        measured = profile_model(walk, partial(load_sample_batch, task, examples), largest, memory)
    except JobCancelled:
        return
    rank.heartbeat.report(None)
    dtype = next(p.dtype for p in model.parameters())
    inside = _link(device, per_machine)
    site = ProbedSite(
        blocks=_blocks(model, names, measured, shares),
        item_bytes=dtype.itemsize,
        num_devices=dist.get_world_size(),
        per_machine=per_machine,
        memory_bytes=memory,
        inside=inside,
        between=_link(device, dist.get_world_size()),
        on_gpu=device.type == "cuda",
        cores=per_machine / measured.slowdown,
        tp=tp,
        update=time_optimizer(job.training, dtype, device),
        sharing_seconds=time_dtensor_overhead(device, per_machine, inside),
        half_speedup=measured.half_speedup,
    )
    run_on_rank_0(lambda: write_probe(rank.folder.path, site), "writing what was measured")
    run_on_rank_0(lambda: rank.folder.commit(JobResult(num_examples=0, metrics={})), "writing the result")


def _telling(rank: RankContext) -> Callable[[], None]:
    """To be called by all ranks now and then: tells the client that they get on, and hears whether they are to go."""
    passed = itertools.count(1)

    def tell() -> None:
        rank.heartbeat.report(next(passed))
        check_cancelled(rank.heartbeat.should_stop())

    return tell


def _blocks(
    model: nn.Module, names: Sequence[str] | None, measured: ModelProfile, shares: Sequence[BlockSharding]
) -> tuple[ProbedBlock, ...]:
    """Each block's part of the time that the whole model takes."""
    total = sum(cost.seconds for cost in measured.costs)
    found = []
    for name, cost, part in zip(names or ("",), measured.costs, shares, strict=True):
        parameters = list(model.get_submodule(name).parameters())
        trained = [p for p in parameters if p.requires_grad]
        found.append(
            ProbedBlock(
                name=name,
                parameters=sum(p.numel() for p in parameters),
                trained=sum(p.numel() for p in trained),
                trained_tensors=len(trained),
                example_seconds=measured.each * cost.seconds / total,
                call_seconds=measured.call * cost.seconds / total,
                kept_bytes=cost.kept_bytes / measured.size,
                output_bytes=cost.output_bytes / measured.size,
                divisible=part.share,
                exchanges=part.exchanges,
            )
        )
    return tuple(found)


def _link(device: torch.device, neighbours: int) -> tuple[float, float] | None:
    """Bandwidth and latency among so many neighbouring ranks, from all-reduces of two sizes; None for one alone."""
    if neighbours == 1:
        return None
    group, _ = dist.new_subgroups(neighbours)  # type: ignore[no-untyped-call]
    times = []
    for size in (SMALL_BYTES, LARGE_BYTES):
        tensor = torch.zeros(size // 4, device=device)

        def exchange(tensor: torch.Tensor = tensor) -> None:
            dist.all_reduce(tensor, group=group)
            if device.type == "cuda":
                torch.cuda.synchronize(device)

        times.append((float(size), time_on_all_ranks(exchange)))
    link = fit_link(neighbours, times[0], times[1])
    return link.bandwidth, link.latency


def _memory(device: torch.device, per_machine: int) -> float:
    """What one rank may fill: on a GPU nearly all, else its part of the machine's free memory."""
    if device.type == "cuda":
        return usable_bytes(float(torch.cuda.get_device_properties(device).total_memory))
    free = os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    least = torch.tensor(CPU_SHARE * free / per_machine, dtype=torch.float64)
    dist.all_reduce(least, op=dist.ReduceOp.MIN)
    return float(least)
