"""DP-SGD with the automatic settings: centred layers, and a clip norm and a step length for each group of tensors."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace

import numpy as np
from torch import Tensor, nn

from ....algorithms.interface import Tensors
from ....algorithms.tuning.algorithm import DISTANCE, GAIN, NOISE, SIZE, STATISTICS, Tuning, read_tuning
from ....algorithms.tuning.direction import choose_rate, scale_proximal_term
from ....algorithms.tuning.distance import Stride, fit_stride
from ....algorithms.tuning.length import allows_momentum, compute_noise_gain, estimate_gain
from ....algorithms.tuning.recipe import divide_sensitivity
from ....algorithms.tuning.statistics import Floats, count_statistics
from ....errors import ConfigError
from ....models.layout import Layout
from ....models.structure import Layer, Structure, find_structure
from ...task import DpSgdParameters, TrainingJob
from ...training.standardize import substitute_outputs
from ..paths.clipping import ClipGroup
from .centring import CentredLayer, centre_layers
from .measurement import SampleSummer, measure, sum_statistics


class RoundTuning:
    """The server's settings for one round, and their effect on DP-SGD in one process or on a cluster.

    The server chooses the centres, the clip norms and the steps. None of them affects the guarantee: the groups'
    clipped gradients are scaled to fixed fractions of the plan's clip norm, and the rest is post-processing.

    Attributes:
        job: The job for the training loop. It has the chosen learning rate, and its schedule leaves out round 1.
        groups: The tensors that are clipped together.
        variant: Whether ``Standardize`` has substitute outputs, and whether a layer is scaled. Both change a pass.
    """

    def __init__(self, terms: DpSgdParameters, layout: Layout, job: TrainingJob) -> None:
        self._terms, self._structure = terms, find_structure(layout.with_structure(job.structure))
        tuning = _no_tuning(self._structure)
        if terms.trains or job.broadcast:
            tuning = read_tuning(self._structure, job.broadcast)
        if terms.trains and not tuning.groups:
            raise ConfigError("the server sent no clip norms for a round that trains", hint="submit the plan again")
        rate, unit = choose_rate(tuning, job.training, terms.privacy), terms.privacy.clip_norm
        self._stride = choose_stride(terms, job)
        momentum = self._stride.momentum or job.training.momentum
        training = job.training.model_copy(update={"learning_rate": rate, "momentum": momentum, "measured_columns": 0})
        if terms.privacy.tunes("proximal_scale"):
            training = scale_proximal_term(training, terms.steps)
            rate = training.learning_rate
        self.job = replace(job, training=training, round=job.round - 1, rounds=max(1, job.rounds - 1))
        fractions, groups = divide_sensitivity(self._structure), []
        self._gains: dict[str, float] = {}
        for group, settings in tuning.groups.items():
            names = self._structure.groups[group]
            limits_others = tuning.is_proportional and group == "bias"
            groups.append(ClipGroup(frozenset(names), settings.clip_norm / unit, fractions[group], limits_others))
            self._gains |= dict.fromkeys(names, self._stride.scale * settings.step / (rate * fractions[group] * unit))
        self.groups, self._tuning = tuple(groups), tuning
        self.variant = terms.histograms is not None and layout.num_columns > 0, bool(tuning.scales)
        self._centred: dict[Layer, CentredLayer] = {}

    def centre(self, module: nn.Module, kind: type[CentredLayer] = CentredLayer) -> None:
        """Add the hooks that centre the model's layers."""
        if self._terms.histograms is not None:
            substitute_outputs(module)
        self._centred = centre_layers(module, self._tuning, kind)

    def refresh(self) -> None:
        """Adapt the centred layers to the current weights. Call this before each step."""
        for centred in self._centred.values():
            centred.refresh()

    @contextmanager
    def remove_centres(self) -> Iterator[None]:
        """Let the centred layers act as plain ones within the block. Their weights must be unchanged at its end."""
        with ExitStack() as stack:
            for centred in self._centred.values():
                stack.enter_context(centred.suspend())
            yield

    def rescale(self, parameters: Mapping[str, Tensor]) -> None:
        """Change the noisy gradients in ``grad`` so that plain SGD takes the chosen step."""
        gradients = {name: one.grad for name, one in parameters.items() if one.grad is not None}
        for name, gradient in gradients.items():
            gradient.mul_(self._gains[name])
        for layer, centred in self._centred.items():
            if layer.weight in gradients and layer.bias in gradients:
                centred.correct(gradients[layer.weight], gradients[layer.bias])

    def sum_statistics(self, summer: SampleSummer) -> Floats:
        """Return the sum of the statistics without noise. Shared noise is added when it is masked."""
        return sum_statistics(summer, self._terms, self._structure, self._centred).numpy()

    def finish(self, summer: SampleSummer) -> Tensors:
        """Measure the current weights if this round was charged for that, and return the algorithm's extras."""
        terms, event = self._terms, self._terms.measurement
        training_noise = terms.noise_multiplier * math.sqrt(terms.steps * self.job.rounds) / terms.batch_size
        by_stride = self._stride.scale * compute_noise_gain(self._stride.momentum, terms.steps)
        statistics_S, measurement_noise = np.zeros(count_statistics(self._structure), np.float32), 0.0
        if event is not None:
            self.refresh()
            statistics_S = measure(summer, terms, self._structure, self._centred)
            measurement_noise = event.noise_multiplier / (event.sampling_probability * terms.num_examples)
            measurement_noise /= math.sqrt(event.steps)
        extras = {STATISTICS: statistics_S, NOISE: np.array([measurement_noise, by_stride * training_noise])}
        path_factor = by_stride * terms.steps / (self.job.training.steps or terms.steps)
        if terms.privacy.tunes("distance"):
            extras[GAIN] = np.array([path_factor])
            extras[SIZE] = np.array([math.log2(terms.relative_size)])
        elif terms.privacy.lengthens:
            extras[GAIN] = np.array([estimate_gain(path_factor, terms.relative_size)])
        return extras


def choose_stride(terms: DpSgdParameters, job: TrainingJob) -> Stride:
    """Return the stride for the distance that the server has sent, or else the site's own momentum."""
    # Without this key the reported noise would follow the distance, and a server could search for the exact size.
    follows_server = terms.privacy.tunes("distance") and DISTANCE in job.broadcast
    if not follows_server or not job.training.steps:
        return Stride(momentum=terms.momentum)
    distance = max(1.0, float(job.broadcast[DISTANCE][0]))
    return fit_stride(distance, terms.steps, adds_momentum=allows_momentum(job.training))


def _no_tuning(structure: Structure) -> Tuning:
    return Tuning({}, {layer: np.zeros(layer.width, np.float32) for layer in structure.layers})
