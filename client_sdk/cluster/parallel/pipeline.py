"""Pipeline-parallel engine built on the schedules of ``torch.distributed.pipelining``."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeAlias

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining.schedules import (
    PipelineScheduleMulti,
    PipelineScheduleSingle,
    Schedule1F1B,
    ScheduleDualPipeV,
    ScheduleGPipe,
    ScheduleInterleaved1F1B,
    ScheduleInterleavedZeroBubble,
    ScheduleZBVZeroBubble,
)
from torch.utils._pytree import tree_map_only

from ....errors import ConfigError, FoedusError
from ...cluster_settings import MULTI_STAGE_SCHEDULES, PipelineSchedule
from ..mesh import Mesh
from ..model.blocks import flatten_tensors
from ..model.buffers import preserve_buffers
from ..model.proxy import ModelInputs, capture_inputs
from .all_reduce import GradientReducer
from .sharded import LoadedMicroBatch
from .stage import HookedPipelineStage, Stage
from .tied import TiedWeights


@dataclass(frozen=True, slots=True)
class _TensorMeta:
    """Placeholder for a tensor that is about to be broadcast."""

    shape: tuple[int, ...]
    dtype: torch.dtype


def is_same_on_all_ranks(text: str, group: dist.ProcessGroup, device: torch.device) -> bool:
    """Return True on every rank if all ranks of the group pass the same text. Collective."""
    number = int.from_bytes(hashlib.sha256(text.encode()).digest()[:7])
    extremes = torch.tensor([number, -number], device=device)
    dist.all_reduce(extremes, op=dist.ReduceOp.MAX, group=group)
    return bool(extremes.sum() == 0)


def broadcast_tree(value: Any, source: int, group: dist.ProcessGroup, device: torch.device) -> Any:
    """Broadcast a nested value from group rank ``source``. Tensors are received on ``device``."""
    rank = dist.get_global_rank(group, source)

    def send(tensor: Tensor) -> Tensor:
        dist.broadcast(tensor.contiguous(), src=rank, group=group)
        return tensor

    def receive(meta: _TensorMeta) -> Tensor:
        tensor = torch.empty(meta.shape, dtype=meta.dtype, device=device)
        dist.broadcast(tensor, src=rank, group=group)
        return tensor

    header = [tree_map_only(Tensor, lambda tensor: _TensorMeta(tuple(tensor.shape), tensor.dtype), value)]
    dist.broadcast_object_list(header, src=rank, group=group)
    if dist.get_rank() == rank:
        return tree_map_only(Tensor, send, value)
    return tree_map_only(_TensorMeta, receive, header[0])


# Variable-length inputs can produce many shapes, so the caches of schedules and stage boundary shapes are bounded.
MAX_CACHED_SCHEDULES, MAX_CACHED_BOUNDARIES = 8, 256
# These schedules compute input gradients and weight gradients in separate passes.
SPLIT_BACKWARD = frozenset({"interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v"})
V_SHAPED = frozenset({"zbv-zero-bubble", "dualpipe-v"})  # rank 0 holds both the first and the last stage
_SCHEDULES: dict[PipelineSchedule, type[PipelineScheduleSingle] | type[PipelineScheduleMulti]] = {
    "gpipe": ScheduleGPipe,
    "1f1b": Schedule1F1B,
    "interleaved-1f1b": ScheduleInterleaved1F1B,
    "interleaved-zero-bubble": ScheduleInterleavedZeroBubble,
    "zbv-zero-bubble": ScheduleZBVZeroBubble,
    "dualpipe-v": ScheduleDualPipeV,
}

# Shapes and dtypes of the model's inputs for one micro-batch.
Shapes: TypeAlias = tuple[tuple[tuple[int, ...], torch.dtype], ...]
ScheduleKey: TypeAlias = tuple[PipelineSchedule, int, Shapes]


def assign_stages(schedule: PipelineSchedule, rank: int, num_ranks: int) -> tuple[int, ...]:
    """Return a pipeline rank's stage indices: one stage, or two in looped or V-shaped placement."""
    if schedule not in MULTI_STAGE_SCHEDULES:
        return (rank,)
    return (rank, 2 * num_ranks - 1 - rank if schedule in V_SHAPED else rank + num_ranks)


def num_stages(schedule: PipelineSchedule, num_ranks: int) -> int:
    """Return the total number of pipeline stages."""
    return num_ranks * (2 if schedule in MULTI_STAGE_SCHEDULES else 1)


def plan_passes(count: int, schedule: PipelineSchedule, num_ranks: int) -> tuple[tuple[PipelineSchedule, int], ...]:
    """Split ``count`` equal-shaped micro-batches into one or two (schedule, count) passes that torch accepts.

    1F1B and DualPipeV need at least one micro-batch per stage, and otherwise fall back to a schedule with the same
    placement. Interleaved schedules need a multiple of the number of ranks, so the remainder gets its own pass.
    """
    if schedule == "1f1b" and count < num_ranks:
        return (("gpipe", count),)
    if schedule == "dualpipe-v" and count < 2 * num_ranks:
        return (("zbv-zero-bubble", count),)
    if schedule.startswith("interleaved") and count > num_ranks and count % num_ranks:
        return ((schedule, count - count % num_ranks), (schedule, count % num_ranks))
    return ((schedule, count),)


@dataclass(frozen=True, slots=True)
class Pipeline:
    """An ``Engine`` that runs micro-batches through this rank's pipeline stages.

    Attributes:
        stages: This rank's stages by index.
        num_averaged: Number of ranks over which FSDP averages gradients, or 1 without FSDP.
        reducer: Gradient reducer for replicated data parallelism, if used.
        tied: Weights with copies in several stages.
        step_context: Context for all forward and backward passes of a step.
    """

    mesh: Mesh
    schedule: PipelineSchedule
    stages: dict[int, Stage]
    device: torch.device
    num_averaged: int
    reducer: GradientReducer | None
    tied: TiedWeights
    step_context: Callable[[], AbstractContextManager[Any]]
    _boundaries: dict[Shapes, list[tuple[Tensor, ...]]] = field(default_factory=dict)
    _schedules: dict[ScheduleKey, PipelineScheduleSingle | PipelineScheduleMulti] = field(default_factory=dict)

    @property
    def num_stages(self) -> int:
        """Total number of stages across all ranks."""
        return num_stages(self.schedule, self.mesh.layout.pp)

    def run(self, batches: Iterable[LoadedMicroBatch], scale: float, once_per_step: bool) -> Tensor:  # noqa: ARG002
        """Run a step's passes (see ``Engine.run``).

        A pipeline ignores ``once_per_step`` and always defers reduction.
        """
        total = torch.zeros((), dtype=torch.float64, device=self.device)
        passes: list[tuple[PipelineSchedule, Shapes, list[LoadedMicroBatch]]] = []
        for shapes, waiting in self._group_by_shape(batches).items():
            for schedule, count in plan_passes(len(waiting), self.schedule, self.mesh.layout.pp):
                passes.append((schedule, shapes, waiting[:count]))
                del waiting[:count]
        for number, planned in enumerate(passes):
            for stage in self.stages.values():
                stage.in_last_pass = number == len(passes) - 1
            with self.step_context():
                total += self._run_pass(*planned, scale)
        if self.reducer is not None:
            self.reducer.finish()
        self.tied.reduce_gradients()
        return total / scale

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run the stages in order and return the model's output on every rank."""
        return self._forward_stages(ModelInputs(args, kwargs))[-1]

    def _group_by_shape(self, batches: Iterable[LoadedMicroBatch]) -> dict[Shapes, list[LoadedMicroBatch]]:
        """Group micro-batches by input shape, because a schedule needs fixed activation shapes.

        Raises:
            ConfigError: On every rank, if the shapes differ between FSDP replicas, which must run in lockstep.
        """
        groups: dict[Shapes, list[LoadedMicroBatch]] = {}
        for loaded in batches:
            inputs = self._inputs(loaded)
            shapes = tuple((tuple(t.shape), t.dtype) for t in flatten_tensors((inputs.args, dict(inputs.kwargs))))
            groups.setdefault(shapes, []).append(loaded)
        if self.mesh.layout.shard:
            text = repr([(shapes, len(group)) for shapes, group in groups.items()])
            if not is_same_on_all_ranks(text, self.mesh.dp_group, self.device):
                raise ConfigError(
                    "a pipeline with shard = true needs the same micro-batch shapes on all replicas, but they differ;"
                    f" this replica has {text[:200]}",
                    hint="pad examples to one length, or choose a layout without shard or without pp",
                )
        return groups

    def _run_pass(
        self, schedule: PipelineSchedule, shapes: Shapes, batches: Sequence[LoadedMicroBatch], scale: float
    ) -> Tensor:
        for stage in self.stages.values():
            stage.batches, stage.scale = batches, scale * self.num_averaged
        key = (schedule, len(batches), shapes)
        # A new schedule's first step clears the gradients of FSDP stages, including those from the previous pass.
        earlier = self._take_gradients() if self.mesh.layout.shard and key not in self._schedules else {}
        runner = self._get_schedule(key, batches[0])
        numbers = torch.arange(len(batches))
        losses: list[Tensor] = []
        last = self.num_stages - 1 in self.stages
        try:
            runner.step(micro_batch=numbers, target=numbers if last else None, losses=losses, return_outputs=False)
        except RuntimeError as error:
            if isinstance(error.__cause__, FoedusError):
                raise error.__cause__ from None
            raise
        for parameter, gradient in earlier.items():
            parameter.grad = gradient if parameter.grad is None else parameter.grad + gradient
        for stage in self.stages.values():
            stage.batches = ()
        if not last:
            return torch.zeros((), dtype=torch.float64, device=self.device)
        # Each rank of a tp group has the same loss.
        parts = torch.stack([loss.detach().double() for loss in losses])
        return parts.sum() / (self.num_averaged * self.mesh.layout.tp)

    def _take_gradients(self) -> dict[nn.Parameter, Tensor]:
        taken = {}
        for parameter in (parameter for stage in self.stages.values() for parameter in stage.module.parameters()):
            if parameter.grad is not None:
                taken[parameter], parameter.grad = parameter.grad, None
        return taken

    def _get_schedule(
        self, key: ScheduleKey, loaded: LoadedMicroBatch
    ) -> PipelineScheduleSingle | PipelineScheduleMulti:
        """Return the torch schedule for ``key``.

        Schedules hold activation buffers, so only recently used ones are kept.
        """
        schedule, count, shapes = key
        if shapes not in self._boundaries:
            _evict(self._boundaries, MAX_CACHED_BOUNDARIES)
            self._boundaries[shapes] = self._infer_boundaries(self._inputs(loaded))
        runner = self._schedules.pop(key, None)
        if runner is None:
            _evict(self._schedules, MAX_CACHED_SCHEDULES)
            runner = self._build_schedule(schedule, count, self._boundaries[shapes])
        self._schedules[key] = runner
        return runner

    def _inputs(self, loaded: LoadedMicroBatch) -> ModelInputs:
        return capture_inputs(next(iter(self.stages.values())).loss, loaded.batch)

    def _infer_boundaries(self, inputs: ModelInputs) -> list[tuple[Tensor, ...]]:
        """Return meta tensors that describe each stage's outputs."""
        with torch.no_grad(), preserve_buffers(*(stage.module for stage in self.stages.values())):
            activations = self._forward_stages(inputs)
        return [
            tuple(_meta_like(value) for value in (out if isinstance(out, tuple) else (out,))) for out in activations
        ]

    def _build_schedule(
        self, schedule: PipelineSchedule, count: int, boundaries: list[tuple[Tensor, ...]]
    ) -> PipelineScheduleSingle | PipelineScheduleMulti:
        loss_meta = (torch.empty((), device="meta", requires_grad=True),)
        stages = [
            HookedPipelineStage(
                stage.module,
                number,
                self.num_stages,
                self.device,
                input_args=boundaries[number - 1] if number else (),
                output_args=boundaries[number] if number < self.num_stages - 1 else loss_meta,
                group=self.mesh.group("pp"),
                # With integer-only inputs, torch cannot find the weights whose gradients it defers.
                dw_builder=_no_deferred_gradients if number and not _any_floats(boundaries[number - 1]) else None,
                around_last=partial(self._last_backward, stage),
            )
            for number, stage in sorted(self.stages.items())
        ]
        kind = _SCHEDULES[schedule]
        arguments = {"n_microbatches": count, "loss_fn": _identity_loss, "scale_grads": False}
        if issubclass(kind, PipelineScheduleMulti):
            return kind(stages, **arguments)  # type: ignore[arg-type]
        return kind(stages[0], **arguments)  # type: ignore[arg-type]

    @contextmanager
    def _last_backward(self, stage: Stage) -> Iterator[None]:
        """Wrap a stage's last backward pass, so that its gradient reduction overlaps with the other stages' work."""
        parameters = [parameter for parameter in stage.module.parameters() if parameter.requires_grad]
        reducer = self.reducer if stage.in_last_pass else None
        if reducer is not None:
            reducer.arm(parameters)
        yield
        if reducer is not None:
            # Mark in bucket order the parameters that got no gradient or whose autograd hook did not fire.
            reducer.mark_ready(reversed(parameters))

    def _forward_stages(self, inputs: ModelInputs) -> list[Any]:
        """Run the stages in order and return every stage's output on every rank."""
        outputs: list[Any] = []
        pp = self.mesh.layout.pp
        for number in range(self.num_stages):
            rank = next(rank for rank in range(pp) if number in assign_stages(self.schedule, rank, pp))
            local_stage = self.stages.get(number)
            output = None if local_stage is None else local_stage.module(*inputs.args, **inputs.kwargs)
            outputs.append(broadcast_tree(output, rank, self.mesh.group("pp"), self.device))
            inputs = ModelInputs(outputs[-1] if isinstance(outputs[-1], tuple) else (outputs[-1],), {})
        return outputs


def _evict(cache: dict[Any, Any], capacity: int) -> None:
    """Evict the oldest entries until there is room for one more."""
    while len(cache) >= capacity:
        cache.pop(next(iter(cache)))


def _meta_like(value: Tensor) -> Tensor:
    floats = value.is_floating_point()
    return torch.empty(value.shape, dtype=value.dtype, device="meta", requires_grad=floats)


def _any_floats(values: Iterable[Tensor]) -> bool:
    return any(value.is_floating_point() for value in values)


def _no_deferred_gradients() -> Callable[[], None]:
    return lambda: None


def _identity_loss(output: Tensor, _target: Tensor) -> Tensor:
    """Return the output unchanged, since the last stage has already computed the loss."""
    return output
