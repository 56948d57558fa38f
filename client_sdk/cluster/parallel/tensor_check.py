"""Tries a way to share layers before it is used: on one batch, it must give what the whole model gives.

Which part of each block tensor parallelism would divide, tried with the task itself. Runs in ranks.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import loss_parallel

from ....errors import ConfigError
from ...tasks.torch_task import TensorStyle, TorchTask
from ...training.trainer import module_mode
from ..model.blocks import find_tied_aliases, find_units, tolerance
from ..model.parallel_dropout import DropoutKey, TensorParallelDropout
from ..model.randomness import BlockRandomness, seed_process
from .tensor import apply_tensor_parallel
from .tensor_plan import infer_tp_plans, resolve_tp_plan

TRIAL_SEED = 1
CPU = torch.device("cpu")


@dataclass(frozen=True, slots=True)
class TensorParallelConfig:
    """How the ranks of a group share layers.

    Attributes:
        plan: the style of each layer; empty without tensor parallelism.
        spread_output: whether the model's output stays spread over the vocabulary, and the loss is computed so.
        dims: over which dimension the ranks' parts of what dropout is applied to are spread, by place.
    """

    plan: Mapping[str, TensorStyle] = field(default_factory=dict)
    spread_output: bool = False
    dims: dict[DropoutKey, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class _Trial:
    loss: Tensor
    gradients: Mapping[str, Tensor | None]


def find_tp_config(
    task: TorchTask, blocks: tuple[str, ...] | None, sample: Any, mesh: DeviceMesh
) -> TensorParallelConfig:
    """The task's plan, or the first of the usual ones, that gives the whole model's loss and gradients on ``sample``.

    The model is tried on the CPU; ``mesh`` is the group there. Every rank of the group calls it.

    Raises:
        ConfigError: none does; with what went wrong.
    """
    shapes: dict[DropoutKey, tuple[int, ...]] = {}
    model = task.fresh()
    randomness = BlockRandomness(find_units(model, blocks), 0, CPU)
    expected = _tried(task, model, sample, randomness, TensorParallelDropout({}, 0, 1, randomness.block, seen=shapes))
    reason = "its layers have no usual names"
    for sharing in _candidates(task, model, mesh.size()):
        reason = _fault(task, blocks, sample, mesh, sharing, expected, shapes)
        if not reason:
            return sharing
    raise ConfigError(
        f"the layers of task {task.name!r} cannot be shared over tp = {mesh.size()}: {reason}",
        hint="let attention work on as many heads as there are (view(..., -1, head_size)), give the task "
        "tensor_parallel, or choose a layout with tp = 1",
    )


def _candidates(task: TorchTask, model: nn.Module, tp: int) -> Iterator[TensorParallelConfig]:
    plans = (
        infer_tp_plans(model, tp)
        if task.tensor_parallel is None
        else [resolve_tp_plan(model, task.tensor_parallel, tp)]
    )
    for plan in plans:
        has_head = any(
            style == "vocabulary" and isinstance(model.get_submodule(name), nn.Linear) for name, style in plan.items()
        )
        for spread_output in (True, False) if has_head else (False,):
            yield TensorParallelConfig(plan, spread_output)


def _fault(
    task: TorchTask,
    blocks: tuple[str, ...] | None,
    sample: Any,
    mesh: DeviceMesh,
    sharing: TensorParallelConfig,
    expected: _Trial,
    shapes: Mapping[DropoutKey, tuple[int, ...]],
) -> str:
    """Why a way to share gives something else, the same on every rank; "" if it does not."""
    reason = ""
    try:
        model = task.fresh()
        apply_tensor_parallel(model, sharing.plan, find_tied_aliases(model), mesh, spread_output=sharing.spread_output)
        randomness = BlockRandomness(find_units(model, blocks), 0, CPU)
        rank = mesh.get_local_rank()
        dropout = TensorParallelDropout(sharing.dims, rank, mesh.size(), randomness.block, whole=shapes)
        with loss_parallel() if sharing.spread_output else nullcontext():
            got = _tried(task, model, sample, randomness, dropout)
        reason = _difference(got, expected)
    except Exception as error:  # noqa: BLE001  (whatever the site's modules raise when they see a part of a layer)
        reason = f"{type(error).__name__}: {str(error)[:300]}"
    failed = torch.tensor(float(bool(reason)))
    dist.all_reduce(failed, group=mesh.get_group())
    return reason or ("it fails on another rank" if failed else "")


def _tried(
    task: TorchTask, model: nn.Module, sample: Any, randomness: BlockRandomness, dropout: TensorParallelDropout
) -> _Trial:
    seed_process(TRIAL_SEED, CPU)
    randomness.begin(TRIAL_SEED)
    with module_mode(model, training=True):
        with dropout:
            loss = task.loss(model, sample)
        loss.sum().backward()  # type: ignore[no-untyped-call]
    gradients = {
        name: None if p.grad is None else _whole(p.grad) for name, p in model.named_parameters() if p.requires_grad
    }
    return _Trial(_whole(loss.detach()), gradients)


def _difference(got: _Trial, expected: _Trial) -> str:
    if not torch.allclose(got.loss, expected.loss, rtol=10 * tolerance(expected.loss.dtype), atol=0):
        return f"it gives a loss of {float(got.loss.sum()):.6g} instead of {float(expected.loss.sum()):.6g}"
    largest = max((float(g.abs().max()) for g in expected.gradients.values() if g is not None), default=0.0)
    for name, gradient in expected.gradients.items():
        other = got.gradients.get(name)
        if (gradient is None) != (other is None):
            return f"the gradient of {name!r} is there in one of the two only"
        if gradient is not None and other is not None:
            far = float((other - gradient).abs().max())
            if not far <= 10 * tolerance(gradient.dtype) * largest:
                return f"the gradient of {name!r} differs by {far:.1e}"
    return ""


def _whole(tensor: Tensor) -> Tensor:
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


REDUCING_STYLES = frozenset({"rowwise", "vocabulary"})  # what ends with a sum over the ranks


@dataclass(frozen=True, slots=True)
class BlockSharding:
    """What is divided of one block: which share of its weights, with how many sums in a forward pass."""

    share: float = 0.0
    exchanges: int = 0


def probe_tp_degrees(
    task: TorchTask, names: Sequence[str] | None, sample: Any, per_machine: int
) -> tuple[tuple[int, ...], tuple[BlockSharding, ...]]:
    """The degrees of tensor parallelism inside a machine that give what one process gives, and what they divide.

    Every rank calls it; all try the same degrees.

    Args:
        task: the task.
        names: of its model's blocks; None: it is one.
        sample: a batch on the CPU.
        per_machine: ranks.
    """
    blocks = tuple(names) if names else None
    degrees: list[int] = []
    plan: dict[str, TensorStyle] = {}
    for tp in (degree for degree in range(2, per_machine + 1) if per_machine % degree == 0):
        groups = init_device_mesh("cpu", (dist.get_world_size() // tp, tp), mesh_dim_names=("groups", "tp"))
        try:
            found = find_tp_config(task, blocks, sample, groups["tp"])
        except ConfigError:
            continue
        degrees.append(tp)
        plan = plan or dict(found.plan)
    model = task.fresh()
    return tuple(degrees), tuple(_of_block(model, name, plan) for name in names or ("",))


def _of_block(model: nn.Module, block: str, plan: dict[str, TensorStyle]) -> BlockSharding:
    inside = {name: style for name, style in plan.items() if not block or name == block or name.startswith(f"{block}.")}
    total = sum(parameter.numel() for parameter in model.get_submodule(block).parameters())
    divided = {p: p.numel() for name, s in inside.items() if s != "sequence" for p in _parameters(model, name)}
    return BlockSharding(
        share=sum(divided.values()) / total if total else 0.0,
        exchanges=sum(style in REDUCING_STYLES for style in inside.values()),
    )


def _parameters(model: nn.Module, name: str) -> list[nn.Parameter]:
    return list(model.get_submodule(name).parameters())
