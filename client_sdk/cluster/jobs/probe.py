"""Probe job: benchmarks model blocks, device memory and link speeds, from which a parallel layout is chosen.

Blocks are the smallest possible pipeline stages. They are timed on one rank and then on all ranks at once,
to capture contention for cores. ``ProbedSite`` and ``ProbedBlock`` document the measured fields.
"""

from __future__ import annotations

import copy
import itertools
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

from ....errors import ConfigError
from ....plan import LocalTraining
from ...config.devices.memory import free_bytes
from ...tasks.torch_task import TorchTask
from ...training.optimizer import make_optimizer
from ..collective_errors import JobCancelled, check_cancelled, run_on_rank_0
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..mesh import make_device_mesh
from ..model.blocks import infer_blocks
from ..model.meta_init import build_on_meta
from ..model.partial_forward import PartialForward
from ..model.split import split_model
from ..parallel.stage import stage_parameters
from ..parallel.tensor_check import BlockSharding, probe_tp_degrees
from ..planner.hardware import Link, fit_link, usable_bytes
from ..torch_versions import SHARDING_VERSION, TORCH_VERSION
from .probe_blocks import BlockProfiler, ModelProfile, profile_model
from .probe_result import ProbedBlock, ProbedSite, write_probe
from .site_task import load_rank_task, load_sample_batch
from .timing import time_on_all_ranks, time_on_rank_0

SMALL_BYTES, LARGE_BYTES = 1 << 14, 1 << 24  # all-reduce sizes for measuring a link
CPU_SHARE = 0.8  # fraction of a machine's free memory that its ranks may use
FEW, MANY = 16, 1 << 20  # elements in the small and large test tensors
NUM_TENSORS = 32
WIDTH = 16  # features per rank in the test layers


def run_probe_job(rank: RankContext) -> None:
    """Probe the task and write ``probe.json`` on rank 0. Collective. A cancelled probe leaves no result."""
    task, device = load_rank_task(rank)
    job = rank.local.job
    if job.training is None:
        raise ConfigError("job.json describes a probe job but has no training settings")
    examples = task.batches(task.train_data(), job.training.batch_size, device)
    largest = len(next(examples.draws(), ()))
    if not largest:
        raise ConfigError(
            f"task {task.name!r} has no examples, so it cannot be benchmarked to choose a parallel layout"
        )
    sample = load_sample_batch(task, examples, min(2, largest))
    per_machine = max(1, dist.get_world_size() // job.settings.machines)
    model = build_on_meta(task)
    parts = _find_parts(model, task, sample, device)
    names = [block.name for block in parts[0].trace.blocks] if parts else None
    tp, shares = probe_tp_degrees(task, names, sample, per_machine, device)
    memory = _probe_memory(device, per_machine)
    profiler = BlockProfiler(
        model=model,
        parts=parts,
        loss=task.loss,
        settings=job.settings,
        device=device,
        passed=_make_progress_callback(rank),
    )
    try:
        profile = profile_model(profiler, partial(load_sample_batch, task, examples), largest, memory)
    except JobCancelled:
        return
    rank.heartbeat.report(None)
    dtype = next(p.dtype for p in model.parameters())
    inside = _probe_link(device, per_machine)
    site = ProbedSite(
        blocks=_summarise_blocks(model, parts, profile, shares),
        item_bytes=dtype.itemsize,
        num_devices=dist.get_world_size(),
        per_machine=per_machine,
        memory_bytes=memory,
        inside=inside,
        between=_probe_link(device, dist.get_world_size()),
        on_gpu=device.type == "cuda",
        cores=per_machine / profile.slowdown,
        tp=tp,
        update=time_optimizer(job.training, dtype, device),
        sharing_seconds=time_dtensor_overhead(device, per_machine, inside),
        half_speedup=profile.half_speedup,
    )
    run_on_rank_0(lambda: write_probe(rank.folder.path, site), "writing the probe result")
    run_on_rank_0(lambda: rank.folder.commit(JobResult(num_examples=0, metrics={})), "writing the result")


def _find_parts(model: nn.Module, task: TorchTask, sample: Any, device: torch.device) -> list[PartialForward]:
    """Return the smallest possible pipeline stages, or none if the model cannot be split."""
    blocks = infer_blocks(model, task, sample, device)
    try:
        trace, spans = split_model(model, blocks, task.loss, sample, device, num_stages=None)
    except ConfigError:
        return []
    return [PartialForward(model, trace, span) for span in spans] if len(spans) > 1 else []


def _make_progress_callback(rank: RankContext) -> Callable[[], None]:
    """Return a collective callback that reports progress and checks for cancellation."""
    counter = itertools.count(1)

    def on_block() -> None:
        rank.heartbeat.report(next(counter))
        check_cancelled(rank.heartbeat.should_stop())

    return on_block


def _summarise_blocks(
    model: nn.Module, parts: Sequence[PartialForward], profile: ModelProfile, shares: Sequence[BlockSharding]
) -> tuple[ProbedBlock, ...]:
    """Divide the model's total time among its blocks in proportion to their measured costs."""
    total = sum(cost.seconds for cost in profile.costs)
    blocks = []
    for part, cost in zip(parts or (None,), profile.costs, strict=True):
        names = {index: part.trace.blocks[index].name for index in part.span} if part else {0: ""}
        sizes = {index: sum(p.numel() for p in model.get_submodule(name).parameters()) for index, name in names.items()}
        parameters = list(stage_parameters(part) if part else model.parameters())
        trained = [p for p in parameters if p.requires_grad]
        blocks.append(
            ProbedBlock(
                name=names[min(names)],
                parameters=sum(p.numel() for p in parameters),
                trained=sum(p.numel() for p in trained),
                trained_tensors=len(trained),
                example_seconds=profile.each * cost.seconds / total,
                call_seconds=profile.call * cost.seconds / total,
                kept_bytes=cost.kept_bytes / profile.size,
                output_bytes=cost.output_bytes / profile.size,
                divisible=sum(shares[index].share * size for index, size in sizes.items()) / (sum(sizes.values()) or 1),
                exchanges=sum(shares[index].exchanges for index in names),
            )
        )
    return tuple(blocks)


def _probe_link(device: torch.device, neighbours: int) -> tuple[float, float] | None:
    """Fit bandwidth and latency among adjacent ranks from two all-reduce sizes. Return None for a single rank."""
    if neighbours == 1:
        return None
    shape = (dist.get_world_size() // neighbours, neighbours)
    group = make_device_mesh(device.type, shape, ("groups", "link")).get_group("link")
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


def _probe_memory(device: torch.device, per_machine: int) -> float:
    """Return the memory budget of one rank: usable GPU memory, or its share of free host memory."""
    if device.type == "cuda":
        return usable_bytes(float(torch.cuda.get_device_properties(device).total_memory))
    least = torch.tensor(CPU_SHARE * free_bytes(device) / per_machine, dtype=torch.float64)
    dist.all_reduce(least, op=dist.ReduceOp.MIN)
    return float(least)


def time_optimizer(training: LocalTraining, dtype: torch.dtype, device: torch.device) -> tuple[float, float]:
    """Return the optimizer's seconds per tensor and seconds per parameter. Collective."""

    def seconds(sizes: list[int]) -> float:
        parameters = [nn.Parameter(torch.zeros(size, dtype=dtype, device=device)) for size in sizes]
        for parameter in parameters:
            parameter.grad = torch.ones_like(parameter)
        optimizer = make_optimizer(parameters, training)
        optimizer.step()  # allocates the optimizer state
        return time_on_rank_0(_with_sync(optimizer.step, device))

    each_tensor = seconds([FEW] * NUM_TENSORS) / NUM_TENSORS
    return each_tensor, max(0.0, seconds([MANY]) - each_tensor) / MANY


def time_dtensor_overhead(device: torch.device, per_machine: int, inside: tuple[float, float] | None) -> float:
    """Return DTensor's overhead in seconds for a forward and backward pass through a colwise/rowwise layer pair.

    Collective. Compute and all-reduce time are excluded. The result is 0 for a single rank. ``per_machine`` is the
    number of ranks per machine, and ``inside`` is the (bandwidth, latency) between them.
    """
    tp = next((degree for degree in range(2, per_machine + 1) if per_machine % degree == 0), 1)
    if tp == 1 or inside is None or TORCH_VERSION < SHARDING_VERSION:
        return 0.0
    mesh = make_device_mesh(device.type, (dist.get_world_size() // tp, tp), ("groups", "tp"))
    plain = nn.Sequential(nn.Linear(WIDTH * tp, WIDTH * tp), nn.Linear(WIDTH * tp, WIDTH * tp)).to(device)
    parallel = copy.deepcopy(plain)
    parallelize_module(parallel, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()}, src_data_rank=None)
    x = torch.ones(1, WIDTH * tp, device=device, requires_grad=True)

    def seconds(layers: nn.Module) -> float:
        step = _with_sync(lambda: layers(x).sum().backward(), device)
        step()
        return time_on_all_ranks(step)

    all_reduce_seconds = 2 * Link(*inside).all_reduce(tp, x.nbytes)
    return max(0.0, seconds(parallel) - seconds(plain) - all_reduce_seconds)


def _with_sync(action: Callable[[], object], device: torch.device) -> Callable[[], None]:
    def act() -> None:
        action()
        if device.type == "cuda":
            torch.cuda.synchronize(device)

    return act
