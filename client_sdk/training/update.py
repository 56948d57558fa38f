"""The weight update: master weights, gradient correction and clipping, optimizer step."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.nn.utils import get_total_norm
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves

from ...algorithms.interface.correction import GradientCorrector, Term
from ...plan import LocalTraining
from .loss_scale import LossScale
from .optimizer import (
    OptimizerFactory,
    add_correction,
    build_optimizer,
    clip_factor,
    scale_gradients,
    set_learning_rate,
)
from .precision import MasterWeights


class BaseUpdater:
    """The optimizer step, in a world of one. The ranks of a cluster override the methods that need all of them.

    Args:
        parameters: The trainable parameters of this process.
        terms: The algorithm's gradient correction for each of them, or nothing.
        loss_scale: The dynamic loss scale of float16 training.

    Attributes:
        gradient_norm: The latest result of ``measure_norm``, if a step needed one.
    """

    def __init__(
        self,
        parameters: Sequence[nn.Parameter],
        masters: MasterWeights,
        optimizers: Sequence[Optimizer],
        training: LocalTraining,
        terms: Sequence[Term] = (),
        loss_scale: LossScale | None = None,
    ) -> None:
        self.masters, self.optimizers, self.loss_scale = masters, optimizers, loss_scale
        self._training, self._parameters, self._terms = training, parameters, terms
        self._weights = [masters.of(parameter) for parameter in parameters]
        self.gradient_norm: float | None = None

    def agree(self, wish: bool) -> bool:
        """Return whether any process of the world has this wish."""
        return wish

    def clear(self) -> None:
        """Clear the previous step's gradients."""
        for tensor in (*self._parameters, *self.masters.copies.values()):
            tensor.grad = None

    def gradients(self) -> list[Tensor]:
        """Return this process's gradients so far, in the precision of the master weights."""
        self.masters.collect_gradients()
        return [weight.grad for weight in self._weights if weight.grad is not None]

    def measure_norm(self) -> float:
        """Return the norm of the whole gradient."""
        return float(get_total_norm([g.coalesce().values() if g.is_sparse else g for g in self.gradients()]))

    def unscale(self, loss_scale: LossScale) -> bool:
        """Divide the gradients by the loss scale, adjust it, and return whether they are finite."""
        scale_gradients(self.gradients(), 1 / loss_scale.scale)
        self.gradient_norm = self.measure_norm()
        loss_scale.update(is_finite := math.isfinite(self.gradient_norm))
        return is_finite

    def step(self, rate: float) -> None:
        """Update the weights from their gradients, with the scheduled learning rate ``rate``."""
        self.gradients()  # moves them to the master weights
        if self._terms:
            add_correction(self._weights, self._terms)
        if self._training.max_gradient_norm:  # Pascanu et al. 2013
            self.gradient_norm = self.combine_norm(self.measure_norm())
            scale_gradients(self.gradients(), clip_factor(self.gradient_norm, self._training.max_gradient_norm))
        for optimizer in self.optimizers:
            set_learning_rate(optimizer, rate)
            optimizer.step()
        self.masters.publish()

    def combine_norm(self, norm: float) -> float:
        """Return the norm by which gradients are clipped, given that of this optimizer's parameters."""
        return norm


class Updater(BaseUpdater):
    """The optimizer of a whole module, with the state that belongs to it.

    Args:
        module: The module, holding the received weights.
        training: The plan's settings.
        factory: The task's optimizer, or None for the plan's.
        received: The received float32 weights by name, which half-precision parameters hold only rounded.
        private: Whether the job uses DP-SGD. A custom optimizer then gets copies, which only see noisy gradients.
        loss_scale: The dynamic loss scale of float16 training.
        corrector: The algorithm's gradient correction.
    """

    def __init__(
        self,
        module: nn.Module,
        training: LocalTraining,
        factory: OptimizerFactory | None = None,
        received: Mapping[str, npt.NDArray[Any]] | None = None,
        *,
        private: bool = False,
        loss_scale: LossScale | None = None,
        corrector: GradientCorrector | None = None,
    ) -> None:
        named = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
        masters = MasterWeights(named.values(), copy_all=private and factory is not None)
        self.named_weights = weights = {name: masters.of(parameter) for name, parameter in named.items()}
        for name, parameter in named.items():
            if received is not None and parameter in masters.copies:
                weights[name].detach().copy_(torch.from_numpy(np.array(received[name])))
        taken = corrector.take_terms() if corrector else {}
        terms = [taken[name].convert(weight.new_tensor) for name, weight in weights.items() if taken]
        self.optimizer = build_optimizer(weights, training, factory)
        super().__init__(list(named.values()), masters, [self.optimizer], training, terms, loss_scale)

    def count_bytes(self, device: torch.device) -> int:
        """Return the size of the optimizer's state and the master copies on a device."""
        values = tree_leaves([*self.optimizer.state.values(), *self.masters.copies.values()])
        tensors = [value for value in values if isinstance(value, Tensor) and value.device.type == device.type]
        return sum(tensor.numel() * tensor.itemsize for tensor in tensors)

    def finish(self) -> None:
        """Replace the module's parameters with their masters, so that they are exported without rounding."""
        for parameter, master in self.masters.copies.items():
            parameter.data = master.data

    def state_dict(self) -> dict[str, Any]:
        """Return the optimizer's state, with the master copies and the loss scale."""
        masters = [master.detach() for master in self.masters.copies.values()]
        scale = self.loss_scale.state_dict() if self.loss_scale else None
        return self.optimizer.state_dict() | {"foedus": {"masters": masters, "loss_scale": scale}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the result of ``state_dict``, after the module's own tensors."""
        self.optimizer.load_state_dict({key: value for key, value in state.items() if key != "foedus"})
        own = state.get("foedus", {"masters": list(self.masters.copies), "loss_scale": None})  # may be absent
        for master, saved in zip(self.masters.copies.values(), own["masters"], strict=True):
            master.detach().copy_(saved.detach())
        if self.loss_scale and own["loss_scale"]:
            self.loss_scale.load_state_dict(own["loss_scale"])
