"""Lays a task's model over the ranks: which layers are shared, which weights sharded, who exchanges gradients.

Cuts a model into pipeline stages of even cost, and lays this rank's out.

Lays a model out so that every rank runs it from end to end.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from ....errors import ConfigError
from ....plan import LocalTraining
from ...cluster_settings import ClusterSettings
from ...dpsgd.model_state import ModelState
from ...tasks.torch_task import TorchTask
from ...training.optimizer import make_optimizer
from ..mesh import Mesh, make_mesh
from ..model.blocks import find_blocks, find_tied_aliases, find_units
from ..model.loss_scale import LossScale
from ..model.partition import balance_stages
from ..model.precision import half_dtype
from ..model.profile_blocks import check_loss, time_blocks
from ..model.proxy import capture_inputs
from ..model.randomness import BlockRandomness
from .all_reduce import GradientReducer
from .blueprint import Blueprint
from .compression import PowerSGD, apply_powersgd, reduce_dtype
from .fsdp import apply_fsdp
from .pipeline import SPLIT_BACKWARD, Pipeline, assign_stages, num_stages
from .sharded import Engine, ShardedModel
from .single_stage import SingleStageEngine
from .stage import Stage, untie_stages
from .tensor_check import TensorParallelConfig, find_tp_config
from .tied import TiedWeight, TiedWeights

TiedNames = list[list[tuple[int, str]]]


def build_pipeline(model: nn.Module, blueprint: Blueprint, costs: Sequence[float] | None) -> Pipeline:
    """This rank's stages of the model, and what runs them.

    Args:
        model: the whole model on the CPU.
        blueprint: how it is laid out.
        costs: of each block; None: measured on rank 0 for all, as no two would measure the same.

    Raises:
        ConfigError: it is not known what the blocks are, there are fewer blocks than stages, or the loss does more with
            the model than call it once.
    """
    mesh, settings, blocks = blueprint.mesh, blueprint.settings, blueprint.blocks
    if blocks is None:
        raise ConfigError(
            f"a pipeline needs to know the sequence of blocks that task {blueprint.task.name!r}'s model is",
            hint="give the task blocks = [...], the names of the modules whose composition is the model's forward",
        )
    # The last stage alone will compute the loss: what is wrong with that is found here, by all ranks.
    check_loss(model, blueprint.task.loss, blueprint.sample)
    if costs is None:
        found: list[Any] = [None]
        if dist.get_rank() == 0:
            found = [time_blocks(model, blocks, blueprint.task.loss, blueprint.sample)]
        dist.broadcast_object_list(found, src=0)
        costs = found[0]
    ranges = balance_stages(costs, num_stages(settings.schedule, mesh.layout.pp))
    tied_names = _tied_names(model, blocks, ranges)
    stages = {
        number: Stage(model, blocks, ranges[number], blueprint.task.loss, blueprint.forward_context, blueprint.device)
        for number in assign_stages(settings.schedule, mesh.rank("pp"), mesh.layout.pp)
    }
    untie_stages(stage.module for stage in stages.values())
    for stage in stages.values():
        blueprint.apply_tp(stage.module)
        for block in stage.blocks:
            blueprint.recompute(block, stage.randomness)
        if mesh.layout.shard:
            apply_fsdp(stage.module, stage.blocks, mesh, reduce_dtype(settings), half_dtype(settings))
        else:
            stage.module.to(blueprint.device)
    exchange = None
    if mesh.layout.dp > 1 and not mesh.layout.shard:
        parameters = [p for stage in stages.values() for p in stage.module.parameters() if p.requires_grad]
        exchange = GradientReducer(parameters, mesh.dp_group, reduce_dtype(settings))
    return Pipeline(
        mesh=mesh,
        schedule=settings.schedule,
        stages=stages,
        device=blueprint.device,
        num_averaged=mesh.layout.dp if mesh.layout.shard else 1,
        reducer=exchange,
        tied=_tied(tied_names, stages, blueprint),
        step_context=blueprint.step_context,
    )


def _tied_names(model: nn.Module, blocks: Sequence[str], ranges: Sequence[range]) -> TiedNames:
    """For each weight that several stages use: these stages, and a name that it has in each, as in the whole model."""
    places: dict[nn.Parameter, dict[int, str]] = {}
    for number, mine in enumerate(ranges):
        for block in (blocks[place] for place in mine):
            for name, parameter in model.get_submodule(block).named_parameters():
                places.setdefault(parameter, {}).setdefault(number, f"{block}.{name}")
    return [sorted(users.items()) for users in places.values() if len(users) > 1]


def _tied(names: TiedNames, stages: Mapping[int, Stage], blueprint: Blueprint) -> TiedWeights:
    """This rank's copies of tied weights. All ranks make the groups of all pipelines, in one order."""
    weights = []
    pp, schedule = blueprint.mesh.layout.pp, blueprint.settings.schedule
    owner = {number: rank for rank in range(pp) for number in assign_stages(schedule, rank, pp)}
    for users in names:
        ranks = sorted({owner[number] for number, _ in users})
        pipelines = blueprint.mesh.devices.mesh.movedim(2, -1).reshape(-1, pp)[:, ranks].tolist()
        group = _group(pipelines) if len(ranks) > 1 else None
        copies = tuple(stages[number].module.get_parameter(name) for number, name in users if number in stages)
        if copies and copies[0].requires_grad:
            mine = next(pipeline for pipeline in pipelines if dist.get_rank() in pipeline)
            weights.append(TiedWeight(copies, len(users), group, mine[ranks.index(owner[users[0][0]])]))
    return TiedWeights(tuple(weights))


def _group(of_pipelines: Sequence[Sequence[int]]) -> dist.ProcessGroup:
    """This pipeline's group; every rank of every pipeline calls it."""
    group, _ = dist.new_subgroups_by_enumeration(of_pipelines)  # type: ignore[no-untyped-call]
    return cast("dist.ProcessGroup", group)


def build_single_stage(model: nn.Module, blueprint: Blueprint) -> tuple[SingleStageEngine, PowerSGD | None]:
    """Share the model's layers, shard or replicate it, in place. Returns what runs it, and what PowerSGD remembers."""
    mesh, settings, layout = blueprint.mesh, blueprint.settings, blueprint.mesh.layout
    blueprint.apply_tp(model)
    if not layout.shard:
        model.to(blueprint.device)
    units = find_units(model, blueprint.blocks)
    randomness = BlockRandomness(units, 0, blueprint.device)
    for unit in units:
        blueprint.recompute(unit, randomness)
    called: nn.Module = model
    exchange, low_rank = None, None
    if layout.shard:
        apply_fsdp(model, units, mesh, reduce_dtype(settings), half_dtype(settings))
    elif layout.dp > 1 and settings.compression == "powersgd":
        called, low_rank = apply_powersgd(model, mesh.dp_group)
    elif layout.dp > 1:
        # Not DDP, which stops where a step's loss does not reach all that its output hangs on.
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        exchange = GradientReducer(parameters, mesh.dp_group, reduce_dtype(settings))
    engine = SingleStageEngine(
        module=called,
        loss=blueprint.task.loss,
        randomness=randomness,
        step_context=blueprint.step_context,
        forward_context=partial(blueprint.forward_context, randomness),
        num_averaged=1 if exchange is not None else layout.dp,
        tp_size=layout.tp,
        reducer=exchange,
    )
    return engine, low_rank


def parallelize_model(
    task: TorchTask,
    mesh: Mesh,
    settings: ClusterSettings,
    training: LocalTraining | None,
    device: torch.device,
    sample: Any,
    costs: Sequence[float] | None = None,
) -> ShardedModel:
    """This rank's part of the task's model and what trains it; every rank calls it.

    The model is built on the CPU, on every rank the same, and cut; only this rank's part goes to ``device``.

    Args:
        task: the task.
        mesh: the layout over the ranks.
        settings: schedule, precision, recomputation, compression.
        training: the plan's, for the optimizer; None: nothing is trained.
        device: where this rank computes.
        sample: a few of the task's examples as a batch on the CPU, the same on every rank; the model is tried on them.
        costs: of each block, in any unit, for an even pipeline; None: measured.

    Raises:
        ConfigError: the model, its loss or its data do not go with the layout; says why.
    """
    _refuse(settings, mesh)
    model = task.fresh()
    state = ModelState(model, parameters=False)
    blocks = find_blocks(model, task.blocks, capture_inputs(task.loss, sample))
    state.restore()  # under DP-SGD the sample must leave no trace in the model
    sharing = TensorParallelConfig()
    if mesh.layout.tp > 1:
        on_cpu = mesh if mesh.devices.device_type == "cpu" else make_mesh(mesh.layout, "cpu")
        sharing = find_tp_config(task, blocks, sample, on_cpu.axis("tp"))
    blueprint = Blueprint(task, mesh, settings, device, sample, blocks, find_tied_aliases(model), sharing)
    engine: Engine
    parts: tuple[nn.Module, ...] = (model,)
    tied, low_rank = TiedWeights(), None
    if mesh.layout.pp == 1:
        engine, low_rank = build_single_stage(model, blueprint)
    else:
        engine = pipeline = build_pipeline(model, blueprint, costs)
        parts, tied = tuple(stage.module for stage in pipeline.stages.values()), pipeline.tied
    return ShardedModel(
        mesh=mesh,
        device=device,
        parts=parts,
        aliases=blueprint.aliases,
        optimizers=tuple(_optimizer(part, training) for part in parts),
        engine=engine,
        tied=tied,
        loss_scale=LossScale() if settings.precision == "fp16" else None,
        low_rank=low_rank,
    )


def _optimizer(part: nn.Module, training: LocalTraining | None) -> Optimizer | None:
    parameters = [parameter for parameter in part.parameters() if parameter.requires_grad]
    return make_optimizer(parameters, training) if parameters and training else None


def _refuse(settings: ClusterSettings, mesh: Mesh) -> None:
    layout = mesh.layout
    if layout.pp > 1 and layout.shard and settings.schedule in SPLIT_BACKWARD:
        raise ConfigError(
            f"the schedule {settings.schedule!r} takes the gradients of weights apart from those of activations, "
            "which torch gets wrong where weights are sharded",
            hint='choose schedule = "1f1b" or "interleaved-1f1b", or a layout without shard',
        )
    if settings.compression == "powersgd" and (layout.shard or layout.tp * layout.pp > 1):
        raise ConfigError(
            "powersgd compresses gradients between replicas of the whole model, not with shard, tp or pp",
            hint='choose compression = "bf16", or a layout of dp alone',
        )
