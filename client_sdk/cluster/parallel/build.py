"""Parallelise a task's model: split it into stages, then apply TP, activation checkpointing and data parallelism.

Blocks are the submodules that the model applies in sequence. A layout gives the data-, tensor- and pipeline-parallel
degrees (``dp``, ``tp``, ``pp``); ``shard`` enables FSDP2.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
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
from ..model.precision import half_dtype
from ..model.randomness import BlockRandomness
from .all_reduce import GradientReducer
from .blueprint import Blueprint
from .build_pipeline import build_pipeline
from .compression import PowerSGD, apply_powersgd, reduce_dtype
from .fsdp import apply_fsdp
from .optimizers import add_optimizers
from .pipeline import SPLIT_BACKWARD
from .sharded import Engine, ShardedModel
from .single_stage import SingleStageEngine
from .tensor_check import TensorParallelConfig, find_tp_config
from .tied import TiedWeights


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
