"""Mixed precision under DP-SGD."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ..config.cluster import Precision
from ..training.precision import autocast
from .gradients.per_sample_gradients import PerSampleGradient
from .loss.losses import Losses
from .paths.clipper import Clipper
from .paths.clipping import ClipBound, ClippedSums
from .runner import Runner

LOSS_SCALE = 64.0  # a power of two, so that scaling is exact; float16 then holds gradient values from 1e-9 to 1e3


@dataclass(frozen=True, slots=True)
class ScaledClipper:
    """A clipper for float16 backward passes, which multiplies the losses and the bound by a constant.

    A dynamic scale would let one example's overflow change the gradients of others. With a constant one, an example
    that overflows contributes zero, like any other whose gradient is not finite.
    """

    clipper: Clipper

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        return _unscale(self.clipper(partial(_scale_losses, losses), size, _scale_bound(bound)))

    def capture(self, losses: Callable[[], Tensor], size: int) -> Mapping[str, PerSampleGradient]:
        return self.clipper.capture(partial(_scale_losses, losses), size)

    def clip(self, gradients: Mapping[str, PerSampleGradient], size: int, bound: ClipBound) -> ClippedSums:
        return _unscale(self.clipper.clip(gradients, size, _scale_bound(bound)))


def _scale_losses(losses: Callable[[], Tensor]) -> Tensor:
    values = losses()
    return values.to(torch.promote_types(values.dtype, torch.float32)) * LOSS_SCALE


def _scale_bound(bound: ClipBound) -> ClipBound:
    return replace(bound, clip_norm=bound.clip_norm * LOSS_SCALE)


def _unscale(scaled: ClippedSums) -> ClippedSums:
    sums = {name: value / LOSS_SCALE for name, value in scaled.sums.items()}
    return replace(scaled, sums=sums, norms_B=scaled.norms_B / LOSS_SCALE)


class AutocastRunner(Runner):
    """Runs a model in one process, with forward passes under autocast."""

    def __init__(self, model: nn.Module, precision: Precision, device: torch.device) -> None:
        super().__init__(model)
        self._precision, self._device = precision, device

    def forward(self, losses: Losses, batch: Any, size: int) -> Tensor:
        with autocast(self._precision, self._device):
            return super().forward(losses, batch, size)
