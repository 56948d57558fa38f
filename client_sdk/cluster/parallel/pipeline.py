"""The passes of a step where each rank has some stages of the model, in torch's schedules.

One rank's nested tensors on all ranks of a group, and whether all say the same.
"""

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
class _Absent:
    """A tensor that is still to come."""

    shape: tuple[int, ...]
    dtype: torch.dtype


def is_same_on_all_ranks(words: str, group: dist.ProcessGroup, device: torch.device) -> bool:
    """Whether every rank of the group says the same; the same answer on all of them."""
    number = int.from_bytes(hashlib.sha256(words.encode()).digest()[:7])
    extremes = torch.tensor([number, -number], device=device)
    dist.all_reduce(extremes, op=dist.ReduceOp.MAX, group=group)
    return bool(extremes.sum() == 0)


def broadcast_tree(value: Any, source: int, group: dist.ProcessGroup, device: torch.device) -> Any:
    """What ``value`` is on rank ``source`` of the group, on every rank of it; tensors arrive on ``device``."""
    rank = dist.get_global_rank(group, source)

    def send(tensor: Tensor) -> Tensor:
        dist.broadcast(tensor.contiguous(), src=rank, group=group)
        return tensor

    def receive(absent: _Absent) -> Tensor:
        tensor = torch.empty(absent.shape, dtype=absent.dtype, device=device)
        dist.broadcast(tensor, src=rank, group=group)
        return tensor

    header = [tree_map_only(Tensor, lambda tensor: _Absent(tuple(tensor.shape), tensor.dtype), value)]
    dist.broadcast_object_list(header, src=rank, group=group)
    if dist.get_rank() == rank:
        return tree_map_only(Tensor, send, value)
    return tree_map_only(_Absent, receive, header[0])


# Schedules ready for use, and shapes of what crosses borders, of the many that uneven examples can ask for.
MAX_CACHED_SCHEDULES, MAX_CACHED_BOUNDARIES = 8, 256
SPLIT_BACKWARD = frozenset({"interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v"})
V_SHAPED = frozenset({"zbv-zero-bubble", "dualpipe-v"})
_SCHEDULES: dict[PipelineSchedule, type[PipelineScheduleSingle] | type[PipelineScheduleMulti]] = {
    "gpipe": ScheduleGPipe,
    "1f1b": Schedule1F1B,
    "interleaved-1f1b": ScheduleInterleaved1F1B,
    "interleaved-zero-bubble": ScheduleInterleavedZeroBubble,
    "zbv-zero-bubble": ScheduleZBVZeroBubble,
    "dualpipe-v": ScheduleDualPipeV,
}

# Of the model's inputs for one micro-batch.
Shapes: TypeAlias = tuple[tuple[tuple[int, ...], torch.dtype], ...]
ScheduleKey: TypeAlias = tuple[PipelineSchedule, int, Shapes]


def assign_stages(schedule: PipelineSchedule, rank: int, num_ranks: int) -> tuple[int, ...]:
    """Which stages a rank of the pipeline has: one, or two in turn, or two so that the path is a V."""
    if schedule not in MULTI_STAGE_SCHEDULES:
        return (rank,)
    return (rank, 2 * num_ranks - 1 - rank if schedule in V_SHAPED else rank + num_ranks)


def num_stages(schedule: PipelineSchedule, num_ranks: int) -> int:
    """Of the whole model."""
    return num_ranks * (2 if schedule in MULTI_STAGE_SCHEDULES else 1)


def plan_passes(count: int, schedule: PipelineSchedule, num_ranks: int) -> tuple[tuple[PipelineSchedule, int], ...]:
    """How ``count`` micro-batches of one size go through a schedule: in one pass, or two where it takes no such number.

    1F1B wants as many micro-batches as stages, DualPipeV too, the interleaved ones a multiple of the number of ranks;
    what is too few or left over takes a schedule that takes any number, on the same stages.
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
    """An ``Engine``: this rank's stages, and how micro-batches go through them.

    Attributes:
        mesh: the layout over the ranks.
        schedule: which stage works on which micro-batch when.
        stages: this rank's, by their numbers.
        device: where they compute.
        num_averaged: over how many ranks FSDP averages the gradients; 1 where they are summed, or stay.
        exchange: what sums the gradients of replicas, or None.
        tied: weights that several stages have a copy of.
        around: the context of a whole step's passes.
    """

    mesh: Mesh
    schedule: PipelineSchedule
    stages: dict[int, Stage]
    device: torch.device
    num_averaged: int
    reducer: GradientReducer | None
    tied: TiedWeights
    step_context: Callable[[], AbstractContextManager[Any]]
    _borders: dict[Shapes, list[tuple[Tensor, ...]]] = field(default_factory=dict)
    _ready: dict[ScheduleKey, PipelineScheduleSingle | PipelineScheduleMulti] = field(default_factory=dict)

    @property
    def num_stages(self) -> int:
        """Of the whole model."""
        return num_stages(self.schedule, self.mesh.layout.pp)

    def run(self, works: Iterable[LoadedMicroBatch], scale: float, once_per_step: bool) -> Tensor:  # noqa: ARG002
        """As ``Engine.run``; gradients are always exchanged once."""
        total = torch.zeros((), dtype=torch.float64, device=self.device)
        turns: list[tuple[PipelineSchedule, Shapes, list[LoadedMicroBatch]]] = []
        for shapes, waiting in self._by_shapes(works).items():
            for schedule, count in plan_passes(len(waiting), self.schedule, self.mesh.layout.pp):
                turns.append((schedule, shapes, waiting[:count]))
                del waiting[:count]
        for number, turn in enumerate(turns):
            for stage in self.stages.values():
                stage.in_last_pass = number == len(turns) - 1
            with self.step_context():
                total += self._pass(*turn, scale)
        if self.reducer is not None:
            self.reducer.finish()
        self.tied.reduce_gradients()
        return total / scale

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """As ``Engine.forward``: stage after stage, each telling all others what it gives."""
        return self._through(ModelInputs(args, kwargs))[-1]

    def _by_shapes(self, works: Iterable[LoadedMicroBatch]) -> dict[Shapes, list[LoadedMicroBatch]]:
        """The micro-batches that go through a schedule together, since what crosses borders has one shape in it.

        Raises:
            ConfigError: on every rank: replicas that have to gather weights together have other shapes each.
        """
        groups: dict[Shapes, list[LoadedMicroBatch]] = {}
        for work in works:
            inputs = self._inputs(work)
            shapes = tuple((tuple(t.shape), t.dtype) for t in flatten_tensors((inputs.args, dict(inputs.kwargs))))
            groups.setdefault(shapes, []).append(work)
        if self.mesh.layout.shard:
            words = repr([(shapes, len(group)) for shapes, group in groups.items()])
            if not is_same_on_all_ranks(words, self.mesh.dp_group, self.device):
                raise ConfigError(
                    "sharded pipelines go through micro-batches of the same shapes in each step, these differ between "
                    f"replicas: here {words[:200]}",
                    hint="pad examples to one length, or choose a layout without shard or without pp",
                )
        return groups

    def _pass(
        self, schedule: PipelineSchedule, shapes: Shapes, works: Sequence[LoadedMicroBatch], scale: float
    ) -> Tensor:
        for stage in self.stages.values():
            stage.batches, stage.scale = works, scale * self.num_averaged
        key = (schedule, len(works), shapes)
        # A schedule's first step drops the gradients of sharded stages, those of the pass before too.
        earlier = self._taken_gradients() if self.mesh.layout.shard and key not in self._ready else {}
        runner = self._runner(key, works[0])
        numbers = torch.arange(len(works))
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

    def _taken_gradients(self) -> dict[nn.Parameter, Tensor]:
        taken = {}
        for parameter in (parameter for stage in self.stages.values() for parameter in stage.module.parameters()):
            if parameter.grad is not None:
                taken[parameter], parameter.grad = parameter.grad, None
        return taken

    def _runner(self, key: ScheduleKey, work: LoadedMicroBatch) -> PipelineScheduleSingle | PipelineScheduleMulti:
        """torch's schedule for so many micro-batches of these shapes; the same on every rank of the pipeline.

        It has buffers for all that crosses borders, so only those used last are kept.
        """
        schedule, count, shapes = key
        if shapes not in self._borders:
            _make_room(self._borders, MAX_CACHED_BOUNDARIES)
            self._borders[shapes] = self._measured(self._inputs(work))
        runner = self._ready.pop(key, None)
        if runner is None:
            _make_room(self._ready, MAX_CACHED_SCHEDULES)
            runner = self._scheduled(schedule, count, self._borders[shapes])
        self._ready[key] = runner
        return runner

    def _inputs(self, work: LoadedMicroBatch) -> ModelInputs:
        return capture_inputs(next(iter(self.stages.values())).loss, work.batch)

    def _measured(self, inputs: ModelInputs) -> list[tuple[Tensor, ...]]:
        """What crosses each border between stages, as tensors without values."""
        with torch.no_grad(), preserve_buffers(*(stage.module for stage in self.stages.values())):
            crossing = self._through(inputs)
        return [tuple(_empty(value) for value in (out if isinstance(out, tuple) else (out,))) for out in crossing]

    def _scheduled(
        self, schedule: PipelineSchedule, count: int, borders: list[tuple[Tensor, ...]]
    ) -> PipelineScheduleSingle | PipelineScheduleMulti:
        ends = (torch.empty((), device="meta", requires_grad=True),)
        stages = [
            HookedPipelineStage(
                stage.module,
                number,
                self.num_stages,
                self.device,
                input_args=borders[number - 1] if number else (),
                output_args=borders[number] if number < self.num_stages - 1 else ends,
                group=self.mesh.group("pp"),
                # Where integers alone come in, torch would not find the weights whose gradients it puts off.
                dw_builder=_nothing_put_off if number and not _any_floats(borders[number - 1]) else None,
                around_last=partial(self._last_backward, stage),
            )
            for number, stage in sorted(self.stages.items())
        ]
        kind = _SCHEDULES[schedule]
        arguments = {"n_microbatches": count, "loss_fn": _itself, "scale_grads": False}
        if issubclass(kind, PipelineScheduleMulti):
            return kind(stages, **arguments)  # type: ignore[arg-type]
        return kind(stages[0], **arguments)  # type: ignore[arg-type]

    @contextmanager
    def _last_backward(self, stage: Stage) -> Iterator[None]:
        """Around the last backward pass of a schedule's through a stage: its gradients go out while others work."""
        parameters = [parameter for parameter in stage.module.parameters() if parameter.requires_grad]
        exchange = self.reducer if stage.in_last_pass else None
        if exchange is not None:
            exchange.arm(parameters)
        yield
        if exchange is not None:
            # Weights in the order of the buckets; some got no gradient, others none that autograd has told of.
            exchange.mark_ready(reversed(parameters))

    def _through(self, inputs: ModelInputs) -> list[Any]:
        """What each stage gives, on every rank."""
        outputs: list[Any] = []
        pp = self.mesh.layout.pp
        for number in range(self.num_stages):
            rank = next(rank for rank in range(pp) if number in assign_stages(self.schedule, rank, pp))
            here = self.stages.get(number)
            output = None if here is None else here.module(*inputs.args, **inputs.kwargs)
            outputs.append(broadcast_tree(output, rank, self.mesh.group("pp"), self.device))
            inputs = ModelInputs(outputs[-1] if isinstance(outputs[-1], tuple) else (outputs[-1],), {})
        return outputs


def _make_room(kept: dict[Any, Any], most: int) -> None:
    """For one more, whichever was put in first goes."""
    while len(kept) >= most:
        kept.pop(next(iter(kept)))


def _empty(value: Tensor) -> Tensor:
    floats = value.is_floating_point()
    return torch.empty(value.shape, dtype=value.dtype, device="meta", requires_grad=floats)


def _any_floats(values: Iterable[Tensor]) -> bool:
    return any(value.is_floating_point() for value in values)


def _nothing_put_off() -> Callable[[], None]:
    return lambda: None


def _itself(output: Tensor, _target: Tensor) -> Tensor:
    """The last stage has computed its loss already."""
    return output
