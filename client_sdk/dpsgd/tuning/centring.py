"""Centred gradients of linear layers, without a change to the model's weights or outputs.

A layer computes W (x − μ) + b + c, where the constant c = W μ is not differentiated. The gradient of W is then that of
centred inputs, and no longer spends the clip norm on what all records share. Shape suffixes: I inputs, O outputs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from ....algorithms.interface import Vector
from ....algorithms.tuning.structure import Layer


class CentredLayer:
    """An ``nn.Linear`` and the centre of its inputs."""

    def __init__(self, linear: nn.Linear, centre_I: Vector) -> None:
        self.linear = linear
        self.centre_I = torch.tensor(centre_I, dtype=torch.float32, device=linear.weight.device)
        self.refresh()

    def refresh(self) -> None:
        """Recompute the constant. Call this whenever the weight has changed."""
        self._offset_O = self.linear.weight.detach().float() @ self.centre_I

    def subtract(self, _linear: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        """Centre the input, as a forward pre-hook."""
        return (inputs[0] - self.centre_I.to(inputs[0].dtype),) if inputs else inputs

    def restore(self, _linear: nn.Module, inputs: tuple[Any, ...], outputs: Tensor) -> Tensor:
        """Add the constant, as a forward hook."""
        return outputs + self._offset_O.to(outputs.dtype) if inputs else outputs


def centre_layers(model: nn.Module, centres: Mapping[Layer, Vector]) -> dict[Layer, CentredLayer]:
    """Add the hooks that centre the layers, and return these. Layers other than a plain ``nn.Linear`` are left out."""
    modules, centred = dict(model.named_modules()), {}
    for layer, centre_I in centres.items():
        path, _, name = layer.weight.rpartition(".")
        if name == "weight" and type(linear := modules.get(path)) is nn.Linear:
            centred[layer] = one = CentredLayer(linear, centre_I)
            linear.register_forward_pre_hook(one.subtract)
            linear.register_forward_hook(one.restore, prepend=True)
    return centred
