"""Centred gradients of linear layers, without a change to the model's weights or outputs.

A layer computes W (x − μ) + b + c, where the constant c = W μ is not differentiated. The gradient of W is then that of
centred inputs, and no longer spends the clip norm on what all records share. With scales, the layer differentiates
W (x / scale − μ) + b instead, and still returns W x + b. Shape suffixes: I inputs, O outputs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import torch
from torch import Tensor, nn

from ....algorithms.interface import Vector
from ....algorithms.tuning.direction import Tuning
from ....algorithms.tuning.statistics import Floats
from ....models.structure import Layer

CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)


def is_pointwise(module: nn.Module | None) -> bool:
    """Return whether a module is a convolution that applies one linear layer at each position."""
    if not isinstance(module, CONVOLUTIONS):
        return False
    is_padded = not isinstance(module.padding, str) and any(module.padding)
    return set(module.kernel_size) == {1} and module.groups == 1 and not is_padded


class CentredLayer:
    """An ``nn.Linear`` or a 1x1 convolution, and the centre of its inputs. A linear layer may also have scales."""

    def __init__(self, linear: nn.Linear, centre_I: Vector | Floats, scale_I: Vector | Floats | None = None) -> None:
        self._weight_OI, self._bias_O, self.num_weights = linear.weight, linear.bias, linear.weight.numel()
        self.centre_I = torch.tensor(centre_I, dtype=torch.float32, device=linear.weight.device)
        self._scale_I = None if scale_I is None else self.centre_I.new_tensor(scale_I)
        self._scaled_OI = self.centre_I.new_empty(0 if scale_I is None else linear.weight.shape)
        self._channels = (-1, *linear.weight.shape[2:])  # the shape that broadcasts over a convolution's positions
        self._offset_O = self.centre_I.new_empty(len(linear.weight))
        self.refresh()

    @staticmethod
    def supports(module: nn.Module | None) -> bool:
        """Return whether the module is a plain layer of these kinds. A subclass may compute something else."""
        return type(module) is nn.Linear or (type(module) in CONVOLUTIONS and is_pointwise(module))

    def refresh(self) -> None:
        """Recompute the constants. Call this whenever the weights have changed."""
        weight_OI = self._gather(self._weight_OI.detach()).flatten(1).float()
        if self._scale_I is None:
            self._offset_O.copy_(weight_OI @ self.centre_I)
        else:
            self._scaled_OI.copy_(weight_OI * self._scale_I)
            self._offset_O.copy_(self._scaled_OI @ self.centre_I + self._gather(self._bias_O.detach()))

    @contextmanager
    def suspend(self) -> Iterator[None]:
        """Use no value that the server has chosen within the block."""
        chosen = self.centre_I, self._scale_I
        try:
            self.centre_I = torch.zeros_like(self.centre_I)
            self._scale_I = None if self._scale_I is None else torch.ones_like(self._scale_I)
            self.refresh()
            yield
        finally:
            self.centre_I, self._scale_I = chosen
            self.refresh()

    def subtract(self, _linear: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...]:
        """Centre the input, as a forward pre-hook."""
        if not inputs:
            return inputs
        raw, centre = inputs[0], self._match(self.centre_I.view(self._channels), inputs[0])
        if self._scale_I is None:
            return (raw - centre,)
        scaled = raw.detach() / self._match(self._scale_I, raw) - centre
        return (scaled + (raw - raw.detach()) if raw.requires_grad else scaled,)

    def restore(self, _linear: nn.Module, inputs: tuple[Any, ...], outputs: Tensor) -> Tensor:
        """Return the outputs for the raw input, as a forward hook."""
        if not inputs:
            return outputs
        if self._scale_I is None:
            return outputs + self._match(self._offset_O.view(self._channels), outputs)
        exact = nn.functional.linear(self._gather(inputs[0].detach()).float(), self._scaled_OI, self._offset_O)
        return outputs - outputs.detach() + self._match(exact, outputs)

    def correct(self, weight_grad_OI: Tensor, bias_grad_O: Tensor) -> None:
        """Change the gradients in place, so that the weight's step suits raw inputs and keeps the mean output."""
        bias_grad_O.sub_(self._match(self._gather(weight_grad_OI).flatten(1).float() @ self.centre_I, bias_grad_O))
        if self._scale_I is not None:
            weight_grad_OI.div_(self._match(self._scale_I, weight_grad_OI))

    def _gather(self, values: Tensor) -> Tensor:
        """Return the whole of a tensor that may be sharded."""
        return values

    def _match(self, values: Tensor, other: Tensor) -> Tensor:
        """Convert a whole tensor so that it can be added to ``other``."""
        return values.to(other.dtype)


def centre_layers(
    model: nn.Module, tuning: Tuning, kind: type[CentredLayer] = CentredLayer
) -> dict[Layer, CentredLayer]:
    """Add the hooks that centre the layers, and return these. Layers that ``kind`` does not support are left out."""
    modules, centred = dict(model.named_modules()), {}
    for layer, centre_I in tuning.centres.items():
        path, _, name = layer.weight.rpartition(".")
        if name == "weight" and kind.supports(linear := cast("nn.Linear", modules.get(path))):
            centred[layer] = one = kind(linear, centre_I, tuning.scales.get(layer))
            linear.register_forward_pre_hook(one.subtract)
            linear.register_forward_hook(one.restore, prepend=True)
    return centred
