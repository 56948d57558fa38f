"""Pipeline-parallel engine built on the schedules of ``torch.distributed.pipelining``."""

from __future__ import annotations

import inspect
import pickle
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.pipelining import schedules
from torch.distributed.pipelining.schedules import PipelineScheduleMulti, PipelineScheduleSingle
from torch.utils._pytree import tree_map_only

from ....errors import ConfigError, FoedusError
from ...config.cluster import MULTI_STAGE_SCHEDULES, PipelineSchedule
from ...training.loss_weights import BatchMean
from ...training.trainer import Loss
from ..collective_errors import is_system_fault
from ..communication import Communication
from ..mesh import Mesh
from ..model.partial_forward import Activations
from ..model.proxy import clone_batch, to_scalar_loss
from .all_reduce import GradientReducer
from .fsdp import compress_reduce_scatter
from .gradient_norm import local_gradients
from .sharded import LoadedMicroBatch
from .stage import PipelinePass, Stage
from .stage_link import HookedPipelineStage
from .tied import TiedWeights

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _TensorMeta:
    """Placeholder for a tensor that is about to be broadcast."""

    shape: tuple[int, ...]
    dtype: torch.dtype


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


# These schedules compute input gradients and weight gradients in separate passes.
SPLIT_BACKWARD = frozenset({"interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v"})
V_SHAPED = frozenset({"zbv-zero-bubble", "dualpipe-v"})  # rank 0 holds both the first and the last stage
# Classes by name, because this module is also imported with versions of torch that lack some of them.
_SCHEDULES: dict[PipelineSchedule, str] = {
    "gpipe": "ScheduleGPipe",
    "1f1b": "Schedule1F1B",
    "interleaved-1f1b": "ScheduleInterleaved1F1B",
    "interleaved-zero-bubble": "ScheduleInterleavedZeroBubble",
    "zbv-zero-bubble": "ScheduleZBVZeroBubble",
    "dualpipe-v": "ScheduleDualPipeV",
}

# Outputs that transformers collects from all layers, of which each stage sees only its own.
_COLLECTED_OUTPUTS = ("hidden_states", "attentions", "router_logits", "cache", "past_key_values")

Runner = tuple[PipelineScheduleSingle | PipelineScheduleMulti, list[HookedPipelineStage]]


def assign_stages(schedule: PipelineSchedule, rank: int, num_ranks: int) -> tuple[int, ...]:
    """Return a pipeline rank's stage indices: one stage, or two in looped or V-shaped placement."""
    if schedule not in MULTI_STAGE_SCHEDULES:
        return (rank,)
    return (rank, 2 * num_ranks - 1 - rank if schedule in V_SHAPED else rank + num_ranks)


def num_stages(schedule: PipelineSchedule, num_ranks: int) -> int:
    """Return the total number of pipeline stages."""
    return num_ranks * (2 if schedule in MULTI_STAGE_SCHEDULES else 1)


def plan_passes(count: int, schedule: PipelineSchedule, num_ranks: int) -> tuple[tuple[PipelineSchedule, int], ...]:
    """Split ``count`` micro-batches into one or two (schedule, count) passes that torch accepts.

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
    _schedules: dict[tuple[PipelineSchedule, int], Runner] = field(default_factory=dict)

    @property
    def num_stages(self) -> int:
        """Total number of stages across all ranks."""
        return num_stages(self.schedule, self.mesh.layout.pp)

    def run(self, batches: Iterable[LoadedMicroBatch], scale: float, communication: Communication) -> Tensor:
        """Run a step's passes (see ``Engine.run``).

        Only ``communication.compress`` matters, because a pipeline always defers reduction.
        """
        layout, waiting = self.mesh.layout, list(batches)
        mean = BatchMean(self.device, partial(dist.all_reduce, group=self.mesh.dp_group) if layout.dp > 1 else None)
        parts = [stage.module for stage in self.stages.values()]
        if self.reducer is not None:
            self.reducer.compress = communication.compress
        for schedule, count in plan_passes(len(waiting), self.schedule, layout.pp):
            current = PipelinePass(waiting[:count], mean, scale * self.num_averaged, is_last=count == len(waiting))
            del waiting[:count]
            with self.step_context(), compress_reduce_scatter(parts, communication.compress):
                self._run_pass(schedule, current)
        if self.reducer is not None:
            self.reducer.finish()
        self.tied.reduce_gradients()
        gradients = local_gradients(p for part in parts for p in part.parameters())
        return mean.finish(gradients, self._sum_over_ranks) / layout.num_ranks

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run the stages in order and return the model's output on every rank."""
        return self.apply(lambda model: model(*args, **kwargs))

    def evaluate(self, measure: Callable[[Any, Loss], T]) -> T:
        """Call ``measure`` with a proxy of the model (see ``Engine.evaluate``)."""
        stage = next(iter(self.stages.values()))

        def loss(_model: Any, batch: Any) -> Tensor:
            return self.apply(lambda model: to_scalar_loss(stage.loss(model, clone_batch(batch))))  # type: ignore[no-any-return]

        return measure(_PipelineProxy(self, stage.part.model), loss)

    def apply(self, function: Callable[[nn.Module], Any]) -> Any:
        """Run ``function(model)`` stage by stage, without gradients, and return its result on every rank."""
        pp, received = self.mesh.layout.pp, None
        for number in range(self.num_stages):
            owner = next(rank for rank in range(pp) if number in assign_stages(self.schedule, rank, pp))
            message: tuple[str, Any] | None = None
            raised: Exception | None = None
            if number in self.stages:
                try:
                    result = self.stages[number].apply(function, received)
                except Exception as error:
                    if is_system_fault(error):
                        raise
                    raised, message = error, ("error", _to_picklable(error))
                else:
                    is_partial = isinstance(result, Activations)
                    message = (
                        ("cut", (result.tensors, result.shapes)) if is_partial else ("result", _drop_collected(result))
                    )
            kind, value = broadcast_tree(message, owner, self.mesh.group("pp"), self.device)
            if kind == "error":  # on every stage, since evaluation may continue without the loss
                raise raised or value
            if kind == "result":
                break
            received = Activations(*value)
        return value

    def _sum_over_ranks(self, totals: Tensor) -> None:
        dist.all_reduce(totals)
        totals /= self.mesh.layout.tp  # the ranks of a tp group have the same loss

    def _run_pass(self, schedule: PipelineSchedule, current: PipelinePass) -> None:
        key, earlier = (schedule, len(current.batches)), {}
        if key not in self._schedules:
            # A new schedule's first step clears the gradients of FSDP stages, including those from the previous pass.
            earlier = self._take_gradients() if self.mesh.layout.shard else {}
            self._schedules[key] = self._build_schedule(*key)
        runner, links = self._schedules[key]
        numbers = torch.arange(len(current.batches))
        target = numbers if self.num_stages - 1 in self.stages else None
        for stage in self.stages.values():
            stage.current = current
        try:
            runner.step(micro_batch=numbers, target=target, return_outputs=False)
        except RuntimeError as error:
            if isinstance(error.__cause__, FoedusError):
                raise error.__cause__ from None
            raise
        for link in links:
            link.finish()
        for stage in self.stages.values():
            stage.current = None
        for parameter, gradient in earlier.items():
            parameter.grad = gradient if parameter.grad is None else parameter.grad + gradient

    def _take_gradients(self) -> dict[nn.Parameter, Tensor]:
        taken = {}
        for parameter in (parameter for stage in self.stages.values() for parameter in stage.module.parameters()):
            if parameter.grad is not None:
                taken[parameter], parameter.grad = parameter.grad, None
        return taken

    def _build_schedule(self, schedule: PipelineSchedule, count: int) -> Runner:
        group = self.mesh.group("pp")
        links = [
            HookedPipelineStage(stage, number, self.num_stages, self.device, group, partial(self._last_backward, stage))
            for number, stage in sorted(self.stages.items())
        ]
        kind = getattr(schedules, _SCHEDULES[schedule])
        arguments = {"n_microbatches": count, "loss_fn": _identity_loss, "scale_grads": False}
        return kind(links if issubclass(kind, PipelineScheduleMulti) else links[0], **arguments), links

    @contextmanager
    def _last_backward(self, stage: Stage) -> Iterator[None]:
        """Wrap a stage's last backward pass, so that its gradient reduction overlaps with the other stages' work."""
        parameters = [parameter for parameter in stage.module.parameters() if parameter.requires_grad]
        reducer = self.reducer if stage.current and stage.current.is_last else None
        if reducer is not None:
            reducer.arm(parameters)
        yield
        if reducer is not None:
            # Mark in bucket order the parameters that got no gradient or whose autograd hook did not fire.
            reducer.mark_ready(reversed(parameters))


class _PipelineProxy:
    """Replaces the model in the task's metrics. Calls of the model and of its methods run through the stages."""

    def __init__(self, pipeline: Pipeline, model: nn.Module) -> None:
        self._pipeline, self._model = pipeline, model

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._call("__call__", *args, **kwargs)

    def eval(self) -> _PipelineProxy:
        """Do nothing, since the model is already in evaluation mode."""
        return self

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        value = getattr(self._model, name)
        if name == "forward":
            return self
        if name == "generate" or isinstance(value, nn.Module | Tensor) or hasattr(nn.Module, name):
            raise _needs_whole_model(f"the model's {name!r}")
        return partial(self._call, name) if inspect.ismethod(value) else value

    def _call(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        for name in _COLLECTED_OUTPUTS:
            if kwargs.get(f"output_{name}"):
                raise _needs_whole_model(f"output_{name}")

        def call(model: nn.Module) -> Any:
            positional, named = clone_batch((args, kwargs))
            return getattr(model, method)(*positional, **named)

        return self._pipeline.apply(call)


def _to_picklable(error: Exception) -> Exception:
    try:
        return pickle.loads(pickle.dumps(error))  # type: ignore[no-any-return]  # noqa: S301
    except Exception:  # noqa: BLE001  (a task's own exception may have any constructor)
        return Exception(f"another pipeline stage raised {type(error).__name__}")


def _needs_whole_model(what: str) -> ConfigError:
    return ConfigError(
        f"the task's metrics use {what}, but in a pipeline no process has the whole model",
        hint="compute the metrics from the output of single calls of the model, or choose a layout with pp = 1",
    )


def _drop_collected(output: Any) -> Any:
    """Remove from a transformers ``ModelOutput`` the fields that lack the other stages' layers."""
    if not (isinstance(output, Mapping) and hasattr(output, "to_tuple")):
        return output
    kept = {key: value for key, value in output.items() if not key.endswith(_COLLECTED_OUTPUTS)}
    return output if len(kept) == len(output) else type(output)(**kept)


def _identity_loss(output: Tensor, _target: Tensor) -> Tensor:
    """Return the output unchanged, since the last stage has already computed the loss."""
    return output
