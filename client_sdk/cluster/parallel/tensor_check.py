"""Validate tensor-parallel plans against the unsharded model on one batch, and summarise them for the planner."""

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
    """A tensor-parallel plan with the options found while validating it.

    Attributes:
        plan: Parallel style of each layer. Empty without tensor parallelism.
        spread_output: The logits stay sharded over the vocabulary, and the loss uses ``loss_parallel``.
        dims: Sharded dimension of each dropout call's input.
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
    """Return the declared plan, or the first inferred one, that reproduces the loss and gradients on ``sample``.

    Collective over ``mesh``, which must be a CPU mesh. Raises ``ConfigError`` if no plan matches.
    """
    shapes: dict[DropoutKey, tuple[int, ...]] = {}
    model = task.fresh()
    randomness = BlockRandomness(find_units(model, blocks), 0, CPU)
    expected = _run_trial(
        task, model, sample, randomness, TensorParallelDropout({}, 0, 1, randomness.block, seen=shapes)
    )
    reason = "no layer has a recognised name, such as q_proj or fc1"
    for config in _candidates(task, model, mesh.size()):
        reason = _validate(task, blocks, sample, mesh, config, expected, shapes)
        if not reason:
            return config
    raise ConfigError(
        f"the layers of task {task.name!r} cannot be sharded over tp = {mesh.size()}: {reason}",
        hint="infer the number of attention heads with view(..., -1, head_size), set the task's tensor_parallel, or "
        "choose a layout with tp = 1",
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


def _validate(
    task: TorchTask,
    blocks: tuple[str, ...] | None,
    sample: Any,
    mesh: DeviceMesh,
    config: TensorParallelConfig,
    expected: _Trial,
    shapes: Mapping[DropoutKey, tuple[int, ...]],
) -> str:
    """Return the reason why a configuration fails, or "" if it matches on all ranks."""
    reason = ""
    try:
        model = task.fresh()
        apply_tensor_parallel(model, config.plan, find_tied_aliases(model), mesh, spread_output=config.spread_output)
        randomness = BlockRandomness(find_units(model, blocks), 0, CPU)
        rank = mesh.get_local_rank()
        dropout = TensorParallelDropout(config.dims, rank, mesh.size(), randomness.block, whole=shapes)
        with loss_parallel() if config.spread_output else nullcontext():
            actual = _run_trial(task, model, sample, randomness, dropout)
        reason = _compare_trials(actual, expected)
    except Exception as error:  # noqa: BLE001  (user modules may raise anything on sharded inputs)
        reason = f"{type(error).__name__}: {str(error)[:300]}"
    failed = torch.tensor(float(bool(reason)))
    dist.all_reduce(failed, group=mesh.get_group())
    return reason or ("it fails on another rank" if failed else "")


def _run_trial(
    task: TorchTask, model: nn.Module, sample: Any, randomness: BlockRandomness, dropout: TensorParallelDropout
) -> _Trial:
    seed_process(TRIAL_SEED, CPU)
    randomness.begin(TRIAL_SEED)
    with module_mode(model, training=True):
        with dropout:
            loss = task.loss(model, sample)
        loss.sum().backward()  # type: ignore[no-untyped-call]
    gradients = {
        name: None if p.grad is None else _full_tensor(p.grad)
        for name, p in model.named_parameters()
        if p.requires_grad
    }
    return _Trial(_full_tensor(loss.detach()), gradients)


def _compare_trials(actual: _Trial, expected: _Trial) -> str:
    if not torch.allclose(actual.loss, expected.loss, rtol=10 * tolerance(expected.loss.dtype), atol=0):
        return f"the loss is {float(actual.loss.sum()):.6g} instead of {float(expected.loss.sum()):.6g}"
    largest = max((float(g.abs().max()) for g in expected.gradients.values() if g is not None), default=0.0)
    for name, gradient in expected.gradients.items():
        other = actual.gradients.get(name)
        if (gradient is None) != (other is None):
            return f"the gradient of {name!r} exists in only one of the sharded and unsharded models"
        if gradient is not None and other is not None:
            distance = float((other - gradient).abs().max())
            if not distance <= 10 * tolerance(gradient.dtype) * largest:
                return f"the gradient of {name!r} differs by {distance:.1e}"
    return ""


def _full_tensor(tensor: Tensor) -> Tensor:
    return tensor.full_tensor() if isinstance(tensor, DTensor) else tensor


REDUCING_STYLES = frozenset({"rowwise", "vocabulary"})  # styles that end with an all-reduce


@dataclass(frozen=True, slots=True)
class BlockSharding:
    """Fraction of a block's weights that tensor parallelism shards, and its all-reduces per forward pass."""

    share: float = 0.0
    exchanges: int = 0


def probe_tp_degrees(
    task: TorchTask, names: Sequence[str] | None, sample: Any, per_machine: int
) -> tuple[tuple[int, ...], tuple[BlockSharding, ...]]:
    """Return the valid tensor-parallel degrees within one machine, and how each block is sharded. Collective.

    ``names`` are the block names, or None to treat the model as one block. ``sample`` is a CPU batch.
    """
    blocks = tuple(names) if names else None
    degrees: list[int] = []
    plan: dict[str, TensorStyle] = {}
    for tp in (degree for degree in range(2, per_machine + 1) if per_machine % degree == 0):
        groups = init_device_mesh("cpu", (dist.get_world_size() // tp, tp), mesh_dim_names=("groups", "tp"))
        try:
            config = find_tp_config(task, blocks, sample, groups["tp"])
        except ConfigError:
            continue
        degrees.append(tp)
        plan = plan or dict(config.plan)
    model = task.fresh()
    return tuple(degrees), tuple(_summarise_block(model, name, plan) for name in names or ("",))


def _summarise_block(model: nn.Module, block: str, plan: dict[str, TensorStyle]) -> BlockSharding:
    inside = {name: style for name, style in plan.items() if not block or name == block or name.startswith(f"{block}.")}
    total = sum(parameter.numel() for parameter in model.get_submodule(block).parameters())
    sharded = {p: p.numel() for name, s in inside.items() if s != "sequence" for p in _parameters(model, name)}
    return BlockSharding(
        share=sum(sharded.values()) / total if total else 0.0,
        exchanges=sum(style in REDUCING_STYLES for style in inside.values()),
    )


def _parameters(model: nn.Module, name: str) -> list[nn.Parameter]:
    return list(model.get_submodule(name).parameters())
