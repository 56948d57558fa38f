"""A two-layer perceptron in NumPy that trains all sites of a round at once, with SGD or DP-SGD.

Shape suffixes: S sites, B batch, P pixels, U hidden units, C classes, D parameters.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.simulations.datasets.images import CLASSES, LabelledImages
from foedus.simulations.partitions.partitioners import Indices

HIDDEN = 32

Floats = npt.NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class LocalSteps:
    """Local training in one round.

    Attributes:
        batch: The batch size. DP-SGD uses Poisson sampling, so it is the expected size there.
        noise_multiplier: The noise of DP-SGD, whose clip norm is 1. None trains with plain SGD.
    """

    steps: int
    batch: int
    learning_rate: float
    noise_multiplier: float | None = None


class Network:
    """The architecture. A model is a flat vector of its weights and biases, in PyTorch's order and shapes."""

    def __init__(self, num_pixels: int) -> None:
        self.shapes = ((HIDDEN, num_pixels), (HIDDEN,), (CLASSES, HIDDEN), (CLASSES,))
        self.bounds = list(itertools.accumulate(map(math.prod, self.shapes), initial=0))
        tensors = (TensorSpec(f"t{index}", shape, "float32", Role.TRAINABLE) for index, shape in enumerate(self.shapes))
        self.layout = Layout(tuple(tensors))

    def initial(self, rng: np.random.Generator) -> Floats:
        """Return weights with variance 1 / fan-in, and zero biases."""
        parts = [rng.normal(0, (len(shape) == 2) * shape[-1] ** -0.5, math.prod(shape)) for shape in self.shapes]
        return np.concatenate(parts).astype(np.float32)

    def logits(self, model_D: Floats, pixels_BP: Floats) -> Floats:
        """Return the outputs of one model."""
        return self._forward(model_D[None], pixels_BP[None])[1][0]

    def gradients(
        self, models_SD: Floats, pixels_SBP: Floats, labels_SB: Indices, sampled_SB: npt.NDArray[np.bool_] | None = None
    ) -> Floats:
        """Return each site's gradient of the cross-entropy, summed over its batch.

        With ``sampled_SB``, only those examples count, and each one's gradient is clipped to norm 1.
        """
        hidden_SBU, logits_SBC = self._forward(models_SD, pixels_SBP)
        error_SBC = np.exp(logits_SBC - logits_SBC.max(axis=2, keepdims=True))
        error_SBC = error_SBC / error_SBC.sum(axis=2, keepdims=True) - np.eye(CLASSES, dtype=np.float32)[labels_SB]
        back_SBU = error_SBC @ self._unpack(models_SD)[2] * (hidden_SBU > 0)
        layers = [(back_SBU, pixels_SBP), (error_SBC, hidden_SBU)]
        if sampled_SB is not None:
            squared_SB = sum(_square(error) * (_square(inputs) + 1) for error, inputs in layers)
            factors_SB1 = (sampled_SB / np.sqrt(np.maximum(squared_SB, 1)))[..., None]
            layers = [(error * factors_SB1, inputs) for error, inputs in layers]
        parts = [part for error, inputs in layers for part in (error.transpose(0, 2, 1) @ inputs, error.sum(axis=1))]
        return np.concatenate([part.reshape(len(part), -1) for part in parts], axis=1)

    def train(
        self,
        model_D: Floats,
        data: LabelledImages,
        sites: Sequence[Indices],
        local: LocalSteps,
        rng: np.random.Generator,
    ) -> Floats:
        """Return each site's update. Under DP-SGD, all sites must have the same number of examples."""
        models_SD = np.tile(model_D, (len(sites), 1))
        for _ in range(local.steps):
            if local.noise_multiplier is None:
                batch_SB = np.stack([site[rng.integers(len(site), size=local.batch)] for site in sites])
                sums_SD = self.gradients(models_SD, data.pixels_NP[batch_SB], data.labels_N[batch_SB])
            else:
                sizes_S = rng.binomial(len(sites[0]), min(1, local.batch / len(sites[0])), len(sites))
                batch_SB = np.stack([rng.choice(site, sizes_S.max(), replace=False) for site in sites])
                sampled_SB = np.arange(sizes_S.max()) < sizes_S[:, None]
                sums_SD = self.gradients(models_SD, data.pixels_NP[batch_SB], data.labels_N[batch_SB], sampled_SB)
                sums_SD += local.noise_multiplier * rng.standard_normal(sums_SD.shape, np.float32)
            models_SD -= local.learning_rate / local.batch * sums_SD
        return models_SD - model_D

    def _unpack(self, models_SD: Floats) -> list[Floats]:
        parts = zip(itertools.pairwise(self.bounds), self.shapes, strict=True)
        return [models_SD[:, start:stop].reshape(-1, *shape) for (start, stop), shape in parts]

    def _forward(self, models_SD: Floats, pixels_SBP: Floats) -> tuple[Floats, Floats]:
        first_SUP, first_SU, second_SCU, second_SC = self._unpack(models_SD)
        hidden_SBU = np.maximum(pixels_SBP @ first_SUP.transpose(0, 2, 1) + first_SU[:, None], 0)
        return hidden_SBU, hidden_SBU @ second_SCU.transpose(0, 2, 1) + second_SC[:, None]


def _square(values_SBX: Floats) -> Floats:
    return np.einsum("sbx,sbx->sb", values_SBX, values_SBX)
