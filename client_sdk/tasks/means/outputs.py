"""Make an untrained model's predictions vary. If it predicts one class, precision looks like a mean.

Shape suffixes: N examples, P positions, C channels.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from statistics import NormalDist
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd

_MAX_LOGIT = 12.0  # its sigmoid is below 1 in float32
_MAX_SIDE_OUTPUTS = 16


class OutputSpreader:
    """Rescales the output layers with a fixed elementwise function, so that examples stay independent.

    Attributes:
        checksum: A running sum of the rescaled outputs, which shows whether two passes have computed the same.
    """

    def __init__(self, module: nn.Module) -> None:
        self.checksum = 0.0
        self._module = module
        self._side_heads = _list_side_heads(module)
        self._outputs: dict[nn.Module, Tensor] = {}
        self._moments: dict[nn.Module, tuple[Tensor, Tensor]] = {}

    @contextmanager
    def attach(self) -> Iterator[None]:
        """Hook the layers, and randomise the parameters that start at zero, for the block."""
        with ExitStack() as stack:
            for parameter in self._module.parameters():
                if parameter.requires_grad and not parameter.any():
                    stack.callback(parameter.zero_)
                    parameter.copy_(0.02 * torch.randn(parameter.shape))
            for layer in self._module.modules():
                if isinstance(layer, (nn.Linear, _ConvNd)):
                    stack.enter_context(layer.register_forward_hook(self._rescale))
            yield

    def calibrate(self, passes: Iterable[Callable[[], object]]) -> None:
        """Fit the function to those of the passes that return a result."""
        self._moments = {}
        seen = defaultdict(list)
        for run in passes:
            self._outputs = {}
            if run():
                for layer, output in self._outputs.items():
                    output_PC = output.reshape(-1, output.shape[-1]).double()
                    seen[layer].append(torch.stack([output_PC.mean(0), output_PC.square().mean(0)]))
        for layer, moments in seen.items():
            means_NC, squares_NC = torch.stack(moments).cpu().unbind(1)
            self._moments[layer] = _fit(means_NC, squares_NC, moments[0].device)

    def _rescale(self, layer: nn.Module, _inputs: Any, output: Any) -> Any:
        if not isinstance(output, Tensor):
            return output
        axis = -1 - len(getattr(layer, "kernel_size", ()))
        if not self._moments:
            self._outputs = {head: kept for head, kept in self._outputs.items() if head in self._side_heads}
            self._outputs[layer] = _move_channels_last(layer, output, axis)
        if layer not in self._moments:
            return output
        centre_C, deviation_C = self._moments[layer]
        scores = (_move_channels_last(layer, output, axis) - centre_C) / deviation_C
        scores = (4 * scores * scores.abs()).clamp(-_MAX_LOGIT, _MAX_LOGIT)  # values on both sides of any threshold
        self.checksum += float(scores.abs().sum())
        return scores.movedim(-1, axis).reshape(output.shape).to(output.dtype).contiguous()


def _fit(means_NC: Tensor, squares_NC: Tensor, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return each channel's centre and scale. They are medians, so that no outlier pushes the others to one side."""
    centre_C = means_NC.nanmedian(0).values
    variances_NC = squares_NC - 2 * centre_C * means_NC + centre_C.square()
    variance_C = torch.maximum(variances_NC.nanmedian(0).values, variances_NC.nanmean(0) / 25)
    deviation_C = variance_C.clamp(min=1e-30).sqrt()
    # The median example must not lie on a threshold or in a tie, where rounding would decide its class.
    centre_C += deviation_C * torch.linspace(0.07, 0.17, len(centre_C))
    if len(centre_C) > 2:  # most synthetic labels are 0 or 1, so these must often win among many classes
        centre_C[2:] += deviation_C[2:] * NormalDist().inv_cdf(1 - 1 / len(centre_C))
    return centre_C.float().to(device), deviation_C.float().to(device)


def _move_channels_last(layer: nn.Module, output: Tensor, axis: int) -> Tensor:
    if getattr(layer, "out_features", None) == 1:  # a subclass may have squeezed its output
        return output.reshape(-1, 1)
    return output.movedim(axis, -1)


def _list_side_heads(module: nn.Module) -> set[nn.Module]:
    """Return the narrow linear layers whose outputs fit no other one. The layer that runs last is a head anyway."""
    layers = [layer for layer in module.modules() if isinstance(layer, nn.Linear)]
    widths = set(range(_MAX_SIDE_OUTPUTS + 1)) - {layer.in_features for layer in layers}
    return {layer for layer in layers if layer.out_features in widths}
