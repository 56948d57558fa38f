"""Parallelise a task's model: split it into stages, then apply TP, activation checkpointing and data parallelism.

Blocks are the submodules that the model applies in sequence. A layout gives the data-, tensor- and pipeline-parallel
degrees (``dp``, ``tp``, ``pp``); ``shard`` enables FSDP2.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from ....errors import ConfigError
from ....plan import LocalTraining
from ...config.cluster import ClusterSettings
from ...dpsgd.gradients.model_state import ModelState
from ...tasks.torch_task import TorchTask
from ...training.loss_scale import LossScale
from ...training.precision import needs_loss_scale
from ..mesh import Mesh
from ..model.blocks import find_tied_aliases, find_units, infer_blocks
from ..model.meta_init import FrozenTensors, materialize
from ..model.partial_forward import PartialForward
from ..model.precision import half_dtype
from ..model.randomness import BlockRandomness
from ..model.split import split_model
from .all_reduce import GradientReducer
from .blueprint import Blueprint
from .compression import PowerSGD, apply_powersgd, reduce_dtype
from .fsdp import apply_fsdp
from .optimizers import add_optimizers
from .pipeline import SPLIT_BACKWARD, Pipeline, assign_stages, num_stages
from .sharded import Engine, ShardedModel
from .single_stage import SingleStageEngine
from .stage import Stage, release_parameters, stage_parameters, untie_stages
from .tensor_check import TensorParallelConfig, find_tp_config
from .tied import TiedWeight, TiedWeights

TiedNames = list[list[tuple[int, str]]]  # for each tied weight, its (stage, parameter name) pairs


def build_single_stage(model: nn.Module, blueprint: Blueprint) -> tuple[SingleStageEngine, PowerSGD | None]:
    """Parallelise a model without pipeline stages in place. Return its engine and the PowerSGD state, if any."""
    mesh, settings, layout = blueprint.mesh, blueprint.settings, blueprint.mesh.layout
    blueprint.apply_tp(model)
    if not layout.shard:
        materialize(model, blueprint.device, blueprint.frozen)
    units = find_units(model, blueprint.blocks)
    randomness = BlockRandomness(units, 0, blueprint.device)
    for unit in units:
        blueprint.recompute(unit, randomness)
    wrapped: nn.Module = model
    reducer, low_rank = None, None
    if layout.shard:
        apply_fsdp(model, units, mesh, reduce_dtype(settings), half_dtype(settings), blueprint.frozen)
    elif layout.dp > 1 and settings.compression == "powersgd":
        wrapped, low_rank = apply_powersgd(model, mesh.dp_group)
    elif layout.dp > 1:
        parameters = [parameter for parameter in model.parameters() if parameter.requires_grad]
        reducer = GradientReducer(parameters, mesh.dp_group, reduce_dtype(settings))
    engine = SingleStageEngine(
        module=wrapped,
        loss=blueprint.task.loss,
        randomness=randomness,
        step_context=blueprint.step_context,
        forward_context=partial(blueprint.forward_context, randomness),
        num_averaged=1 if reducer is not None else layout.dp,
        mesh=mesh,
        device=blueprint.device,
        reducer=reducer,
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
    *,
    model: nn.Module | None = None,
    plan_tp: Callable[[tuple[str, ...] | None], TensorParallelConfig] | None = None,
    frozen: FrozenTensors | None = None,
) -> ShardedModel:
    """Build this rank's part of the task's model, with its engine and optimizers. Collective.

    Args:
        training: Optimizer settings. None creates no optimizers.
        sample: A small CPU batch for trial runs, identical on all ranks.
        costs: Relative block costs for balancing pipeline stages. The default is their FLOPs.
        model: The task's unsharded model; by default it is built here. Of parameters on the meta device, only this
            rank's shards are allocated, and the caller must load their values.
        plan_tp: Returns the tensor-parallel configuration, given the blocks. By default a trial on ``sample`` finds it.
        frozen: This rank's frozen tensors from an earlier job, for the model to take over; see ``materialize``.

    Raises:
        ConfigError: If the model, loss or data is incompatible with the layout.
    """
    _validate_settings(settings, mesh)
    model = task.fresh() if model is None else model
    for module in model.modules():
        if isinstance(vars(module).get("_device"), torch.device):
            vars(module)["_device"] = device  # Lightning's self.device follows Module.to, which sharding does not call
    state = ModelState(model, parameters=False)
    blocks = infer_blocks(model, task, sample, device)
    state.restore()  # under DP-SGD the sample must leave no trace in the model
    tp_config = TensorParallelConfig()
    if mesh.layout.tp > 1:
        tp_config = plan_tp(blocks) if plan_tp else find_tp_config(task, blocks, sample, mesh.axis("tp"))
    blueprint = Blueprint(task, mesh, settings, device, sample, blocks, find_tied_aliases(model), tp_config, frozen)
    scales_loss = needs_loss_scale(settings.precision, model)
    engine: Engine
    parts: tuple[nn.Module, ...] = (model,)
    tied, low_rank = TiedWeights(), None
    if mesh.layout.pp == 1:
        engine, low_rank = build_single_stage(model, blueprint)
    else:
        engine = pipeline = build_pipeline(model, blueprint, costs)
        parts, tied = tuple(stage.module for stage in pipeline.stages.values()), pipeline.tied
    sharded = ShardedModel(
        mesh=mesh,
        device=device,
        parts=parts,
        aliases=blueprint.aliases,
        optimizers=(None,) * len(parts),
        engine=engine,
        tied=tied,
        loss_scale=LossScale() if scales_loss else None,
        low_rank=low_rank,
    )
    return add_optimizers(sharded, task, training) if training else sharded


def _validate_settings(settings: ClusterSettings, mesh: Mesh) -> None:
    layout = mesh.layout
    if layout.pp > 1 and layout.shard and settings.schedule in SPLIT_BACKWARD:
        raise ConfigError(
            f"schedule {settings.schedule!r} cannot be used with shard = true: it splits the backward pass, for which"
            " torch computes wrong gradients of sharded weights",
            hint='choose schedule = "1f1b" or "interleaved-1f1b", or a layout without shard',
        )
    if settings.compression == "powersgd" and (layout.shard or layout.tp * layout.pp > 1):
        raise ConfigError(
            "powersgd supports only replicated data parallelism, not shard, tp or pp",
            hint='choose compression = "bf16", or a layout of dp alone',
        )


def build_pipeline(model: nn.Module, blueprint: Blueprint, costs: Sequence[float] | None) -> Pipeline:
    """Split a model into balanced stages and return the engine that runs this rank's stages. Collective.

    The model's parameters may be on the meta device. It keeps only those of this rank's stages.

    Raises:
        ConfigError: If the model and loss cannot be split into that many stages.
    """
    mesh, settings, device, loss = blueprint.mesh, blueprint.settings, blueprint.device, blueprint.task.loss
    pp, schedule = mesh.layout.pp, settings.schedule
    trace, spans = split_model(model, blueprint.blocks, loss, blueprint.sample, device, num_stages(schedule, pp), costs)
    agreed: list[Any] = [spans]
    if costs is None:  # different devices may choose kernels with different FLOPs
        dist.broadcast_object_list(agreed, src=0)
    parts = [PartialForward(model, trace, span) for span in agreed[0]]
    for rank in range(pp):
        _require_separate_modules([parts[number] for number in assign_stages(schedule, rank, pp)])
    tied_names, units = _find_tied_names(parts), find_units(model, blueprint.blocks)
    stages = {
        number: Stage(parts[number], units, loss, blueprint.forward_context, device)
        for number in assign_stages(schedule, mesh.rank("pp"), pp)
    }
    release_parameters(model, stages.values(), device)
    untie_stages(stage.module for stage in stages.values())
    for stage in stages.values():
        blueprint.apply_tp(stage.module)
        for unit in stage.units:
            blueprint.recompute(unit, stage.randomness)
        if mesh.layout.shard:
            apply_fsdp(
                stage.module, stage.fsdp_units, mesh, reduce_dtype(settings), half_dtype(settings), blueprint.frozen
            )
        else:
            materialize(stage.module, device, blueprint.frozen)
    reducer = None
    if mesh.layout.dp > 1 and not mesh.layout.shard:
        parameters = [p for stage in stages.values() for p in stage.module.parameters() if p.requires_grad]
        reducer = GradientReducer(parameters, mesh.dp_group, reduce_dtype(settings))
    return Pipeline(
        mesh=mesh,
        schedule=schedule,
        stages=stages,
        device=device,
        num_averaged=mesh.layout.dp if mesh.layout.shard else 1,
        reducer=reducer,
        tied=_build_tied_weights(tied_names, stages, blueprint),
        step_context=blueprint.step_context,
    )


def _require_separate_modules(parts: Sequence[PartialForward]) -> None:
    """Reject a module with weights that belongs to two stages of one rank, which cannot have a copy each."""
    first: dict[nn.Module, range] = {}
    for part in parts:
        for block in (part.trace.blocks[index] for index in part.span):
            for name, module in part.model.get_submodule(block.name).named_modules(prefix=block.name):
                if first.setdefault(module, part.span) != part.span and list(module.parameters(recurse=False)):
                    raise ConfigError(
                        f"the module {name!r} belongs to two pipeline stages of one rank",
                        hint='choose schedule = "1f1b", or tie the weight instead of sharing the module',
                    )


def _find_tied_names(parts: Sequence[PartialForward]) -> TiedNames:
    """List the (stage, parameter name) pairs of each weight that several stages use."""
    uses: dict[nn.Parameter, list[tuple[int, str]]] = {}
    for number, part in enumerate(parts):
        for parameter, name in stage_parameters(part).items():
            uses.setdefault(parameter, []).append((number, name))
    return [users for users in uses.values() if len(users) > 1]


def _build_tied_weights(names: TiedNames, stages: Mapping[int, Stage], blueprint: Blueprint) -> TiedWeights:
    """Collect this rank's tied weights. All ranks must create the groups of all pipelines in the same order."""
    weights = []
    pp, schedule = blueprint.mesh.layout.pp, blueprint.settings.schedule
    owner = {number: rank for rank in range(pp) for number in assign_stages(schedule, rank, pp)}
    timeout = timedelta(seconds=blueprint.settings.collective_timeout_seconds)
    for users in names:
        ranks = sorted({owner[number] for number, _ in users})
        pipelines = blueprint.mesh.devices.mesh.movedim(2, -1).reshape(-1, pp)[:, ranks].tolist()
        group = blueprint.mesh.subgroup(pipelines, timeout) if len(ranks) > 1 else None
        copies = tuple(stages[number].module.get_parameter(name) for number, name in users if number in stages)
        if copies and copies[0].requires_grad:
            own_pipeline = next(pipeline for pipeline in pipelines if dist.get_rank() in pipeline)
            weights.append(TiedWeight(copies, len(users), group, own_pipeline[ranks.index(owner[users[0][0]])]))
    return TiedWeights(tuple(weights))
