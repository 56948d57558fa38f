"""Lays a task's model over the ranks: which layers are shared, which weights sharded, who exchanges gradients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from ....errors import ConfigError
from ....plan import LocalTraining
from ...private.state import ModelState
from ...torch_optimizer import make_optimizer
from ...torch_task import TorchTask
from ..mesh import Mesh, make_mesh
from ..model.blocks import aliases, find_blocks
from ..model.loss_scale import LossScale
from ..model.stand_in import model_inputs
from ..settings import ClusterSettings
from .blueprint import Blueprint
from .lay_stages import lay_stages
from .lay_whole import lay_whole
from .pipeline import SPLIT_BACKWARD
from .sharded import Engine, ShardedModel
from .tensor_trial import Sharing, found_sharing
from .tied import TiedWeights


def build(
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
    blocks = find_blocks(model, task.blocks, model_inputs(task.loss, sample))
    state.restore()  # under DP-SGD the sample must leave no trace in the model
    sharing = Sharing()
    if mesh.layout.tp > 1:
        on_cpu = mesh if mesh.devices.device_type == "cpu" else make_mesh(mesh.layout, "cpu")
        sharing = found_sharing(task, blocks, sample, on_cpu.axis("tp"))
    blueprint = Blueprint(task, mesh, settings, device, sample, blocks, aliases(model), sharing)
    engine: Engine
    parts: tuple[nn.Module, ...] = (model,)
    tied, low_rank = TiedWeights(), None
    if mesh.layout.pp == 1:
        engine, low_rank = lay_whole(model, blueprint)
    else:
        engine = pipeline = lay_stages(model, blueprint, costs)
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
