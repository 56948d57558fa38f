"""The layer that replaces a scaler and an imputer. Shape suffixes: R rows, F columns."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ...algorithms.scaling.histograms import encode_rows, estimate_columns
from ...errors import ConfigError
from ...models.layout import SCALE_NAME

LINEAR_RANGE = 4.0  # in scales


class Standardize(nn.Module):
    """Centres and scales raw columns, with values that all sites measure together in a run's first round.

    Put it first in the model, in place of a ``StandardScaler`` and an imputer. NaN and infinity become 0, the centre.
    Beyond four scales from the centre, the output grows only logarithmically. See docs/guides/scaling.md.

    Args:
        num_features: The number of columns or channels.
        dim: The dimension that holds them. Use 1 for the input of ``nn.Conv1d``.
    """

    foedus_scale: Tensor  # each column's centre and scale; a scale of 0 is still to be measured

    def __init__(self, num_features: int, dim: int = -1) -> None:
        super().__init__()
        if num_features < 1:
            raise ConfigError(f"Standardize has num_features = {num_features!r}, expected 1 or more")
        self.num_features = num_features
        self.dim = dim
        self.register_buffer(SCALE_NAME, torch.zeros(num_features, 2))

    @property
    def center(self) -> Tensor:
        """Each column's centre."""
        return self.foedus_scale[:, 0]

    @property
    def scale(self) -> Tensor:
        """Each column's scale, or 0 until it is measured. The layer then divides by 1."""
        return self.foedus_scale[:, 1]

    def fit(self, data: Any) -> Standardize:
        """Set the scale from public data, or for training outside a federation, and return the layer.

        The result is not private. A run keeps it, and measures nothing.
        """
        if not isinstance(data, Tensor):
            data = torch.tensor(np.asarray(data, np.float64))
        centres_F, scales_F = estimate_columns(encode_rows(read_rows(self, data)))
        scales_F[scales_F == 0] = 1
        self.foedus_scale.copy_(torch.from_numpy(np.column_stack([centres_F, scales_F])))
        return self

    def forward(self, input: Tensor) -> Tensor:
        """Return the standardised values, in the layer's dtype."""
        _require_columns(self, input)
        if self.foedus_scale.element_size() < 4:
            raise ConfigError(
                f"Standardize has the dtype {self.foedus_scale.dtype}, which cannot hold raw columns",
                hint='keep the model in float32, and give the task precision="bf16" or "fp16"',
            )
        shape = (-1,) + (1,) * (input.ndim - 1 - self.dim % input.ndim)
        centre = self.center.reshape(shape)
        scale = torch.where(self.scale > 0, self.scale, 1).reshape(shape)
        values = input.to(centre.dtype)
        values = (torch.where(values.isfinite(), values, centre) - centre) / scale
        inner = values.clamp(-LINEAR_RANGE, LINEAR_RANGE)
        excess = (2 * (values - inner).abs()).clamp(max=torch.finfo(values.dtype).max)
        return inner + inner.sign() * excess.log1p() / 2

    def extra_repr(self) -> str:
        return f"{self.num_features}, dim={self.dim}"


def list_layers(model: nn.Module) -> list[Standardize]:
    """Return a model's ``Standardize`` layers, in the order of their buffers."""
    return [module for module in model.modules() if isinstance(module, Standardize)]


def read_rows(layer: Standardize, input: Tensor) -> np.ndarray[Any, np.dtype[np.float64]]:
    """Return a layer's input with shape (R, F). Each step of a time series is a row."""
    _require_columns(layer, input)
    return input.detach().movedim(layer.dim, -1).reshape(-1, layer.num_features).cpu().double().numpy()


def substitute_outputs(model: nn.Module) -> None:
    """Let the layers without a scale return pseudorandom values of the size that they will have with one.

    The automatic DP-SGD settings can then measure the norms of gradients in the same round as the columns.
    """

    def substitute(layer: Standardize, args: tuple[Any, ...], kwargs: dict[str, Any], output: Tensor) -> Tensor:
        (input,) = (*args, *kwargs.values())
        # The phases depend only on their own row. In float64, the rounding of a batch does not change them.
        values: Tensor = input.double().nan_to_num(0, 0, 0)
        phases = 1000 * values.asinh().sum(layer.dim, keepdim=True) * torch.ones_like(values).cumsum(layer.dim)
        return (math.sqrt(2) * phases.sin() * (values != 0)).to(output.dtype)

    for layer in list_layers(model):
        if not layer.scale.all():
            layer.register_forward_hook(substitute, with_kwargs=True)


def _require_columns(layer: Standardize, input: Tensor) -> None:
    if not -input.ndim <= layer.dim < input.ndim or input.shape[layer.dim] != layer.num_features:
        raise ConfigError(
            f"Standardize expects {layer.num_features} columns in dimension {layer.dim}, but its input has the shape "
            f"{tuple(input.shape)}",
            hint="correct num_features, or set dim=1 for channels that come before time",
        )
