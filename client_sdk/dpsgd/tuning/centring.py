"""Centred gradients of linear layers, without a change to the model's weights or outputs.

A layer computes W (x − μ) + b + c, where the constant c = W μ is not differentiated. The gradient of W is then that of
centred inputs, and no longer spends the clip norm on what all records share. Shape suffixes: I inputs, O outputs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn

from ....algorithms.interface import Vector
from ....models.structure import Layer

CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)


def is_pointwise(module: nn.Module | None) -> bool:
    """Return whether a module is a convolution that applies one linear layer at each position."""
    if not isinstance(module, CONVOLUTIONS):
        return False
    is_padded = not isinstance(module.padding, str) and any(module.padding)
    return set(module.kernel_size) == {1} and module.groups == 1 and not is_padded


class CentredLayer:
    """An ``nn.Linear`` or a 1x1 convolution, and the centre of its inputs."""

    def __init__(self, linear: nn.Linear, centre_I: Vector) -> None:
        self._weight_OI, self.num_weights = linear.weight, linear.weight.numel()
        self.centre_I = torch.tensor(centre_I, dtype=torch.float32, device=linear.weight.device)
        self._channels = (-1, *linear.weight.shape[2:])  # the shape that broadcasts over a convolution's positions
        self._offset_O = self.centre_I.new_empty(len(linear.weight))
        self.refresh()

    @staticmethod
    def supports(module: nn.Module | None) -> bool:
        """Return whether the module is a plain layer of these kinds. A subclass may compute something else."""
        return type(module) is nn.Linear or (type(module) in CONVOLUTIONS and is_pointwise(module))

    def refresh(self) -> None:
        """Recompute the constant. Call this whenever the weight has changed."""
        self._offset_O.copy_(self._gather(self._weight_OI.detach()).flatten(1).float() @ self.centre_I)

    def subtract(self, _linear: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        """Centre the input, as a forward pre-hook."""
        return (inputs[0] - self._match(self.centre_I.view(self._channels), inputs[0]),) if inputs else inputs

    def restore(self, _linear: nn.Module, inputs: tuple[Any, ...], outputs: Tensor) -> Tensor:
        """Add the constant, as a forward hook."""
        return outputs + self._match(self._offset_O.view(self._channels), outputs) if inputs else outputs

    def correct_bias(self, weight_grad_OI: Tensor, bias_grad_O: Tensor) -> None:
        """Change the bias's gradient in place, so that a step of the weight does not move the mean output."""
        bias_grad_O.sub_(self._match(self._gather(weight_grad_OI).flatten(1).float() @ self.centre_I, bias_grad_O))

    def _gather(self, values: Tensor) -> Tensor:
        """Return the whole of a tensor that may be sharded."""
        return values

    def _match(self, values: Tensor, other: Tensor) -> Tensor:
        """Convert a whole tensor so that it can be added to ``other``."""
        return values.to(other.dtype)


def centre_layers(
    model: nn.Module, centres: Mapping[Layer, Vector], kind: type[CentredLayer] = CentredLayer
) -> dict[Layer, CentredLayer]:
    """Add the hooks that centre the layers, and return these. Layers that ``kind`` does not support are left out."""
    modules, centred = dict(model.named_modules()), {}
    for layer, centre_I in centres.items():
        path, _, name = layer.weight.rpartition(".")
        if name == "weight" and kind.supports(linear := cast("nn.Linear", modules.get(path))):
            centred[layer] = one = kind(linear, centre_I)
            linear.register_forward_pre_hook(one.subtract)
            linear.register_forward_hook(one.restore, prepend=True)
    return centred
