"""The step that the automatic settings take along a noisy mean gradient.

Shape suffixes: D trainable values, I inputs and O outputs of a layer.
"""

from __future__ import annotations

import math

import numpy as np

from ...models.layout import Layout, Role
from ...plan import ExamplePrivacy, LocalTraining
from .algorithm import Tuning
from .recipe import divide_sensitivity
from .statistics import Floats
from .structure import find_structure


def choose_rate(tuning: Tuning, training: LocalTraining, privacy: ExamplePrivacy) -> float:
    """Return the optimizer's learning rate. The gains make up for it, so it only scales weight decay and FedProx."""
    main = tuning.groups.get("head") or tuning.groups.get("body")
    if main is None or main.step <= 0 or not privacy.tunes("learning_rate"):
        return training.learning_rate
    decay = training.weight_decay + training.proximal_mu  # a longer step would overshoot these terms' minimum
    return min(main.step / main.clip_norm, 1 / decay if decay else math.inf)


def precondition(layout: Layout, tuning: Tuning, mean_D: Floats) -> Floats:
    """Return the step at the peak learning rate, for a mean of centred gradients in units of the plan's clip norm.

    The server uses this with shared noise. With local noise, ``TunedDpSgd`` does the same on the site's device.
    """
    structure, step_D, tensors = find_structure(layout), mean_D.copy(), layout.of(Role.TRAINABLE)
    parts = np.split(step_D, np.cumsum([tensor.size for tensor in tensors])[:-1])
    views = {tensor.name: part.reshape(tensor.shape) for tensor, part in zip(tensors, parts, strict=True)}
    for group, fraction in divide_sensitivity(structure).items():
        for name in structure.groups[group]:
            views[name] *= tuning.groups[group].step / fraction
    for layer, centre_I in tuning.centres.items():  # a step of the weight must not move the mean output
        views[layer.bias] -= views[layer.weight] @ centre_I
    return step_D
