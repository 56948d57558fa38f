"""The statistics of a site's records, released by the Gaussian mechanism like one step of DP-SGD.

Shape suffixes: B privacy units, I inputs and O outputs of a layer, S statistics.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import numpy as np
import torch
from torch import Tensor

from ....algorithms.interface import Vector
from ....algorithms.tuning.statistics import Floats, RecordGradient, count_statistics, encode_record
from ....models.structure import Layer, Structure
from ....privacy.mechanisms.gaussian import deviation
from ...task import DpSgdParameters
from ..class_weights import read_scales, read_shares
from ..clipper import Clipper
from ..clipping import ClipBound, ClippedSums, full_precision
from ..mechanism import GaussianNoise
from ..per_sample_gradients import DenseGradient, PerSampleGradient, multiply_batched
from .centring import CentredLayer

_LOSS, _SUM = "a record's loss", "statistics of the records"  # the spaces set them apart from parameter names
_MAX_VALUES = 1 << 24  # of the centred layers' per-sample gradients in one forward pass


class SampleSummer(Protocol):
    """A way to sum over a Poisson sample of privacy units, in one process or on a cluster."""

    def sum_sample(
        self, wrap: Callable[[Clipper], Clipper], limit: int, rate: float, outputs: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """Return the sums of ``wrap(clipper)``, without noise, with at most ``limit`` examples per forward pass."""
        ...


def measure(
    summer: SampleSummer, terms: DpSgdParameters, structure: Structure, centred: Mapping[Layer, CentredLayer]
) -> Vector:
    """Return the noisy mean statistics of a Poisson sample, at the current weights and centres.

    The noise and the sampling rate are those of ``terms.measurement``, which was charged to the ledger.
    """
    event = terms.measurement
    if event is None:
        raise AssertionError("this round was not charged for a measurement")
    sum_S = sum_statistics(summer, terms, structure, centred)
    noisy_S = GaussianNoise().add(sum_S, deviation(event.noise_multiplier, 1.0, len(sum_S)), step=0, name=_SUM)
    return np.asarray(noisy_S.numpy() / (event.sampling_probability * terms.num_examples), np.float32)


def sum_statistics(
    summer: SampleSummer, terms: DpSgdParameters, structure: Structure, centred: Mapping[Layer, CentredLayer]
) -> Tensor:
    """Return the sum that ``measure`` adds noise to, or zeros if the round was not charged for a measurement."""
    zeros_S = torch.zeros(count_statistics(structure), dtype=torch.float64)
    if terms.measurement is None:
        return zeros_S
    wrap = partial(_StatisticsClipper, structure=structure, centred=centred, initial=not terms.trains)
    limit = max(1, _MAX_VALUES // (1 + sum(one.num_weights for one in centred.values())))
    return summer.sum_sample(wrap, limit, terms.measurement.sampling_probability, {_SUM: zeros_S})[_SUM]


@dataclass(frozen=True, slots=True)
class _StatisticsClipper:
    """A clipper that sums each unit's statistics, whose norm is at most 1, instead of its clipped gradient."""

    clipper: Clipper
    structure: Structure
    centred: Collection[Layer]
    initial: bool

    def __call__(self, losses: Callable[[], Tensor], size: int, bound: ClipBound) -> ClippedSums:
        return self.clip(self.capture(losses, size), size, bound)

    def capture(self, losses: Callable[[], Tensor], size: int) -> Mapping[str, PerSampleGradient]:
        """Return the gradients, and the losses like one more gradient, so that a person's are averaged too."""
        kept = []

        def keep() -> Tensor:
            kept.append(losses())
            return kept[-1]

        gradients = self.clipper.capture(keep, size)
        return {**gradients, _LOSS: DenseGradient(kept[-1].detach().float().reshape(size, 1))}

    def clip(self, gradients: Mapping[str, PerSampleGradient], size: int, _bound: ClipBound) -> ClippedSums:
        sum_S = np.zeros(count_statistics(self.structure))
        if _LOSS in gradients:
            sum_S += encode_record(self.structure, self._summarise(gradients, size), initial=self.initial).sum(axis=0)
        return ClippedSums({_SUM: torch.from_numpy(sum_S)}, torch.empty(0))

    def _summarise(self, gradients: Mapping[str, PerSampleGradient], size: int) -> RecordGradient:
        def read(values: Tensor) -> Floats:
            return values[:size].cpu().double().numpy()

        losses_B = gradients[_LOSS].materialise()[:, 0]
        # A unit is clipped to its share of the clip norm, so the norm is chosen for gradients divided by their shares.
        ones_B = torch.ones_like(losses_B)
        shares_B, errors, inputs = read_shares(gradients, ones_B), {}, {}
        with torch.no_grad(), full_precision(losses_B.device):
            norms = {}
            for group, names in self.structure.groups.items():
                squares = (gradients[name].squared_norms() for name in names if name in gradients)
                norms[group] = read(sum(squares, torch.zeros_like(losses_B)).sqrt() / shares_B)
            for layer in self.centred:
                if layer.weight in gradients and layer.bias in gradients:
                    # The weight's gradient is the outer product of the error and the input.
                    error_BO, weight_BOI = gradients[layer.bias].materialise(), gradients[layer.weight].materialise()
                    error_B = error_BO.norm(dim=1)
                    unit_B1O = (error_BO / error_B[:, None])[:, None]
                    input_BI = multiply_batched(unit_B1O, weight_BOI)[:, 0] / error_B[:, None]
                    errors[layer], inputs[layer] = read(error_B / shares_B), read(input_BI)
        scales_B = read_scales(gradients, ones_B)
        return RecordGradient(read(losses_B / shares_B), norms, errors, inputs, read(shares_B), read(scales_B))
