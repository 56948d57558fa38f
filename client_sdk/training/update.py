"""The weight update of single-process training: master weights, gradient correction and clipping, optimizer step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from ...algorithms.interface.correction import GradientCorrector
from ...plan import LocalTraining
from .loss_scale import LossScale
from .optimizer import OptimizerFactory, add_correction, build_optimizer, clip_gradients, set_learning_rate
from .precision import MasterWeights


class Updater:
    """The optimizer of a module, with the state that belongs to it.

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
        self.masters = MasterWeights(named.values(), copy_all=private and factory is not None)
        self.loss_scale = loss_scale
        self._training, self._parameters = training, list(named.values())
        self._weights = [self.masters.of(parameter) for parameter in self._parameters]
        for name, parameter in named.items():
            if received is not None and parameter in self.masters.copies:
                self.masters.of(parameter).detach().copy_(torch.from_numpy(np.array(received[name])))
        terms = corrector.take_terms() if corrector else {}
        self._terms = [terms[name].convert(self.masters.of(named[name]).new_tensor) for name in named if terms]
        self.named_weights = dict(zip(named, self._weights, strict=True))
        self.optimizer = build_optimizer(self.named_weights, training, factory)

    def clear(self) -> None:
        """Clear the previous step's gradients."""
        for tensor in (*self._parameters, *self.masters.copies.values()):
            tensor.grad = None

    def count_bytes(self, device: torch.device) -> int:
        """Return the size of the optimizer's state and the master copies on a device."""
        values = tree_leaves([*self.optimizer.state.values(), *self.masters.copies.values()])
        tensors = [value for value in values if isinstance(value, Tensor) and value.device.type == device.type]
        return sum(tensor.numel() * tensor.itemsize for tensor in tensors)

    def gradients(self) -> list[Tensor]:
        """Return the gradients accumulated so far, in the precision of the master weights."""
        self.masters.collect_gradients()
        return [weight.grad for weight in self._weights if weight.grad is not None]

    def step(self, rate: float) -> None:
        """Update the weights from their gradients, with the scheduled learning rate ``rate``."""
        self.masters.collect_gradients()
        if self._terms:
            add_correction(self._weights, self._terms)
        if self._training.max_gradient_norm:
            clip_gradients(self._weights, self._training.max_gradient_norm, self.combine_norm)
        set_learning_rate(self.optimizer, rate)
        self.optimizer.step()
        self.masters.publish()

    def combine_norm(self, norm: float) -> float:
        """Return the norm by which gradients are clipped, given that of this optimizer's parameters."""
        return norm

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
