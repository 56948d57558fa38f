"""The step that the automatic settings take along a noisy mean gradient.

Shape suffixes: D trainable values, I inputs and O outputs of a layer.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from ...models.layout import Layout, Role
from ...models.structure import Layer, find_structure, list_padding_rows
from ...plan import ExamplePrivacy, LocalTraining
from ..interface import Vector
from .length import compute_noise_gain
from .recipe import GroupSettings, divide_sensitivity
from .statistics import Floats


@dataclass(frozen=True, slots=True, eq=False)
class Tuning:
    """The settings of a round: those of each group, the mean input of each centred layer, and the kind of clipping."""

    groups: Mapping[str, GroupSettings]
    centres: Mapping[Layer, Vector]
    is_proportional: bool = False


def choose_rate(tuning: Tuning, training: LocalTraining, privacy: ExamplePrivacy) -> float:
    """Return the optimizer's learning rate. The gains make up for it, so it only scales weight decay and FedProx."""
    main = tuning.groups.get("head") or tuning.groups.get("body")
    if main is None or main.step <= 0 or not privacy.tunes("learning_rate"):
        return training.learning_rate
    decay = training.weight_decay  # a longer step would overshoot this term's minimum
    if not privacy.tunes("proximal_scale"):  # a stored plan may lack it
        decay += training.proximal_mu
    return min(main.step / main.clip_norm, 1 / decay if decay else math.inf)


def scale_proximal_term(training: LocalTraining, steps: int) -> LocalTraining:
    """Return the settings under which FedProx's μ is relative to the length of a round of ``steps`` steps.

    If the round is as long as K plain steps, each step removes μ / (K + μ) of every tensor's distance from the
    received model. That is below 1 for any μ. Weight decay and ``max_gradient_norm`` keep their effect.
    """
    length = steps * compute_noise_gain(training.momentum, steps)
    rate = 1 / (length + training.proximal_mu)
    factor = training.learning_rate / rate
    changes = {"learning_rate": rate, "weight_decay": factor * training.weight_decay}
    if training.max_gradient_norm:
        changes["max_gradient_norm"] = factor * training.max_gradient_norm
    return training.model_copy(update=changes)


def precondition(layout: Layout, tuning: Tuning, mean_D: Floats) -> Floats:
    """Return the step at the peak learning rate, for a mean of centred gradients in units of the plan's clip norm.

    The server uses this with shared noise and after a robust rule. ``RoundTuning`` does the same on a site's device.
    """
    structure, step_D = find_structure(layout), mean_D.copy()
    views = view_tensors(layout, step_D)
    for group, fraction in divide_sensitivity(structure).items():
        for name in structure.groups[group]:
            views[name] *= tuning.groups[group].step / fraction
    for layer, centre_I in tuning.centres.items():  # a step of the weight must not move the mean output
        views[layer.bias] -= views[layer.weight].reshape(-1, layer.width) @ centre_I
    for name, row in list_padding_rows(layout).items():
        views[name][row] = 0
    return step_D


def undo_precondition(layout: Layout, tuning: Tuning, step_D: Floats) -> Floats:
    """Invert ``precondition``. DP-SGD's noise is the same in every coordinate of the result."""
    structure, mean_D = find_structure(layout), step_D.copy()
    views = view_tensors(layout, mean_D)
    for layer, centre_I in tuning.centres.items():
        views[layer.bias] += views[layer.weight].reshape(-1, layer.width) @ centre_I
    for group, fraction in divide_sensitivity(structure).items():
        for name in structure.groups[group]:
            views[name] *= fraction / (tuning.groups[group].step or math.inf)
    return mean_D


def view_tensors(layout: Layout, values_D: Floats) -> dict[str, Floats]:
    """Return writable views of the trainable tensors in a vector, by name."""
    tensors = layout.of(Role.TRAINABLE)
    parts = np.split(values_D, np.cumsum([tensor.size for tensor in tensors])[:-1])
    return {tensor.name: part.reshape(tensor.shape) for tensor, part in zip(tensors, parts, strict=True)}
