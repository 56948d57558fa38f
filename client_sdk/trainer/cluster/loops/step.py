"""The optimizer step of a cluster's ranks."""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from .....algorithms.interface.correction import Term
from .....plan import LocalTraining
from ....training.loading import CPU
from ....training.loss_scale import LossScale
from ....training.update import BaseUpdater
from ..parallel.gradient_norm import redistribute_gradients, squared_norm, to_local
from ..parallel.sharded import ShardedModel


class RankUpdater(BaseUpdater):
    """Updates this rank's shards as one process would update the model. All methods are collective."""

    def __init__(self, model: ShardedModel, training: LocalTraining, terms: Sequence[Term] = ()) -> None:
        optimizers = [optimizer for optimizer in model.optimizers if optimizer is not None]
        super().__init__(list_trainable(model), model.masters, optimizers, training, terms, model.loss_scale)
        self._model = model

    def agree(self, wish: bool) -> bool:
        return any_rank(wish, CPU)  # so that no GPU is waited for

    def gradients(self) -> list[Tensor]:
        redistribute_gradients(self._parameters)
        return list(map(to_local, super().gradients()))

    def measure_norm(self) -> float:
        self.gradients()
        copies = {self.masters.of(parameter): count for parameter, count in self._model.tied.copies.items()}
        dist.all_reduce(total := squared_norm(self._weights, self._model.mesh, copies).cpu())
        return math.sqrt(total)

    def unscale(self, loss_scale: LossScale) -> bool:
        before, is_finite = loss_scale.scale, super().unscale(loss_scale)
        if self._model.low_rank and is_finite:
            self._model.low_rank.rescale(loss_scale.scale / before)
        elif self._model.low_rank:
            self._model.low_rank.reset()
        return is_finite


def any_rank(asks: bool, device: torch.device) -> bool:
    """Return True if the flag is set on any rank. Collective."""
    flag = torch.tensor(float(asks), device=device)
    dist.all_reduce(flag)
    return bool(flag)


def list_trainable(model: ShardedModel) -> tuple[nn.Parameter, ...]:
    """Return the trainable parameters in part and module order."""
    return tuple(p for part in model.parts for p in part.parameters() if p.requires_grad)
