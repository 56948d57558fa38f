"""From a step's gradients to its weights, with all that the ranks have to agree on in one exchange of a few numbers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
import torch.distributed as dist
from torch import Tensor, nn

from ....plan import LocalTraining
from ...training.optimizer import add_proximal_gradient, clip_factor, scale_gradients, set_learning_rate
from ..parallel.gradient_norm import local_gradients, redistribute_gradients, squared_norm
from ..parallel.sharded import ShardedModel


@dataclass(frozen=True, slots=True)
class StepResult:
    """What all ranks know of a step: the mean loss, the gradient's norm if it was computed, and who asked for what."""

    loss: float
    gradient_norm: float | None
    asked: tuple[bool, ...]


@dataclass(frozen=True, slots=True)
class WeightUpdater:
    """Moves a model's weights by its gradients, as one process with the whole model would.

    Attributes:
        model: the model.
        training: the plan's.
        anchors: the weights received, one for each trainable parameter in order; empty without proximal term.
    """

    model: ShardedModel
    training: LocalTraining
    anchors: Sequence[Tensor]
    parameters: tuple[nn.Parameter, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "parameters", list_trainable(self.model))

    @property
    def scale(self) -> float:
        """By what the loss is to be multiplied before the backward pass."""
        return self.model.loss_scale.scale if self.model.loss_scale else 1.0

    def clear(self) -> None:
        """Forget the gradients of the step before."""
        for parameter in self.parameters:
            parameter.grad = None

    def step(self, loss: Tensor, rate: float, asks: Sequence[bool]) -> StepResult:
        """Update the weights, unless the loss is not finite, or a float16 gradient is not.

        Args:
            loss: this rank's part of the step's loss, float64 [].
            rate: the learning rate.
            asks: what this rank asks for; an ask of any rank counts.

        Raises:
            InvalidUpdate: on all ranks: float16 gradients are not finite whatever the loss is scaled by.
        """
        redistribute_gradients(self.parameters)
        gradients = local_gradients(self.parameters)
        scale_gradients(gradients, 1.0 / self.scale)
        if self.training.proximal_mu:
            add_proximal_gradient(self.parameters, self.anchors, self.training.proximal_mu)
            gradients = local_gradients(self.parameters)
        outcome = self._agreed(loss, asks)
        finite = outcome.gradient_norm is None or math.isfinite(outcome.gradient_norm)
        self._remember(finite)
        if math.isfinite(outcome.loss) and (finite or not self.model.loss_scale):
            if self.training.max_gradient_norm and outcome.gradient_norm is not None:
                scale_gradients(gradients, clip_factor(outcome.gradient_norm, self.training.max_gradient_norm))
            for optimizer in self.model.optimizers:
                if optimizer is not None:
                    set_learning_rate(optimizer, rate)
                    optimizer.step()
        return outcome

    def _remember(self, finite: bool) -> None:
        """Adapt what is carried on beside weights and moments to a step's gradients."""
        before = self.scale
        if self.model.loss_scale:
            self.model.loss_scale.update(finite)
        if self.model.low_rank and finite:
            self.model.low_rank.rescale(self.scale / before)
        elif self.model.low_rank:
            self.model.low_rank.reset()

    def _agreed(self, loss: Tensor, asks: Sequence[bool]) -> StepResult:
        wants_norm = self.training.max_gradient_norm is not None or self.model.loss_scale is not None
        device = self.model.device
        numbers = [loss.to(device)]
        if wants_norm:
            numbers.append(squared_norm(self.parameters, self.model.mesh, self.model.tied.copies).to(device))
        flat = torch.cat([torch.stack(numbers), torch.tensor(asks, dtype=torch.float64).to(device)])
        dist.all_reduce(flat)
        mean_loss, *rest = flat.tolist()
        norm = math.sqrt(rest.pop(0)) if wants_norm else None
        return StepResult(mean_loss, norm, tuple(count > 0 for count in rest))


def any_rank(asks: bool, device: torch.device) -> bool:
    """Whether any rank asks."""
    flag = torch.tensor(float(asks), device=device)
    dist.all_reduce(flag)
    return bool(flag)


def list_trainable(model: ShardedModel) -> tuple[nn.Parameter, ...]:
    """The parameters that are trained, in the order of parts and modules."""
    return tuple(p for part in model.parts for p in part.parameters() if p.requires_grad)


def copy_anchors(model: ShardedModel, training: LocalTraining) -> tuple[Tensor, ...]:
    """Copies of the weights as received, for the proximal term; taken before a checkpoint moves them."""
    if not training.proximal_mu:
        return ()
    return tuple(parameter.detach().clone() for parameter in list_trainable(model))
