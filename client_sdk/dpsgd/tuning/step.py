"""DP-SGD with the automatic settings: centred layers, and a clip norm and a step length for each group of tensors."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from ....algorithms.interface import Tensors
from ....algorithms.tuning.algorithm import NOISE, STATISTICS, Tuning, read_tuning
from ....algorithms.tuning.recipe import divide_sensitivity
from ....algorithms.tuning.statistics import count_statistics
from ....algorithms.tuning.structure import Structure, find_structure
from ....models.layout import Layout
from ...task import TrainingJob
from ...training.checkpoint import Progress
from ...training.schedule import Indices
from ..clipper import trainable_parameters
from ..clipping import ClipGroup
from ..step import DpSgd
from .centring import centre_layers
from .measurement import measure


class TunedDpSgd:
    """A GradientMethod for one round of a tuned run. It adds hooks to the model.

    The server chooses the centres, the clip norms and the steps. None of them affects the guarantee: the groups'
    clipped gradients are scaled to fixed fractions of the plan's clip norm, and the rest is post-processing.

    Attributes:
        job: The job for the training loop. It has the chosen learning rate, and its schedule leaves out round 1.
    """

    def __init__(self, method: DpSgd, layout: Layout, job: TrainingJob) -> None:
        self.terms, self._structure = method.terms, find_structure(layout)
        tuning = read_tuning(self._structure, job.broadcast) if self.terms.trains else _no_tuning(self._structure)
        self._centred = centre_layers(method.module, tuning.centres)
        rate, unit = _choose_rate(tuning, job), self.terms.privacy.clip_norm
        training = job.training.model_copy(update={"learning_rate": rate})
        self.job = replace(job, training=training, round=job.round - 1, rounds=max(1, job.rounds - 1))
        fractions, groups = divide_sensitivity(self._structure), []
        self._gains: dict[str, float] = {}
        for group, settings in tuning.groups.items():
            names = self._structure.groups[group]
            groups.append(ClipGroup(frozenset(names), settings.clip_norm / unit, fractions[group]))
            self._gains |= dict.fromkeys(names, settings.step / (rate * fractions[group] * unit))
        self._method = replace(method, groups=tuple(groups))

    def begin(self, progress: Progress) -> tuple[int, Iterator[tuple[int, Indices]]]:
        return self._method.begin(progress) if self.terms.trains else (0, iter(()))

    def differentiate(self, step: int, indices: Indices) -> float:
        """Store the noisy gradient in ``grad``, scaled so that plain SGD takes the chosen step."""
        self._refresh()
        self._method.differentiate(step, indices)
        gradients = {name: one.grad for name, one in trainable_parameters(self._method.module).items()}
        for name, gradient in gradients.items():
            if gradient is not None:
                gradient.mul_(self._gains[name])
        for layer, centred in self._centred.items():
            weight_OI, bias_O = gradients[layer.weight], gradients[layer.bias]
            if weight_OI is not None and bias_O is not None:  # a step of the weight must not move the mean output
                bias_O.sub_((weight_OI.float() @ centred.centre_I).to(bias_O.dtype))
        return 0.0

    def clip_norm(self) -> None:
        """Return None: the clip norms come from the server, so a checkpoint needs none."""

    def finish(self) -> Tensors:
        """Measure the current weights if this round was charged for that, and return the algorithm's extras."""
        terms, event = self.terms, self.terms.measurement
        if event is None:
            return {STATISTICS: np.zeros(count_statistics(self._structure)), NOISE: np.zeros(2)}
        self._refresh()
        statistics = measure(self._method, event, self._structure, self._centred, initial=not terms.trains)
        measurement_noise = event.noise_multiplier / (event.sampling_probability * terms.num_examples)
        training_noise = terms.noise_multiplier * math.sqrt(terms.steps * self.job.rounds) / terms.batch_size
        return {STATISTICS: statistics, NOISE: np.array([measurement_noise, training_noise])}

    def _refresh(self) -> None:
        for centred in self._centred.values():
            centred.refresh()


def _no_tuning(structure: Structure) -> Tuning:
    return Tuning({}, {layer: np.zeros(layer.width, np.float32) for layer in structure.layers})


def _choose_rate(tuning: Tuning, job: TrainingJob) -> float:
    """Return the optimizer's learning rate. The gains make up for it, so it only scales weight decay and FedProx."""
    main = tuning.groups.get("head") or tuning.groups.get("body")
    if main is None or main.step <= 0 or not (job.privacy and job.privacy.tunes("learning_rate")):
        return job.training.learning_rate
    decay = job.training.weight_decay + job.training.proximal_mu  # a longer step would overshoot these terms' minimum
    return min(main.step / main.clip_norm, 1 / decay if decay else math.inf)
