"""Weight decay at the server for the untrained hidden layers of a small risk model.

Random initial weights and noise add a random function to the model, which a weak signal cannot remove. The decay
removes it. It ends with the last measurement, so that it leaves no bias in the risks. Only public values are read here.

Shape suffixes: D trainable values, L linear layers, I inputs and O outputs of a layer.
"""

from __future__ import annotations

import numpy as np

from ...models.layout import Layout
from ...models.structure import find_structure, list_linear_layers
from ..interface import Vector
from .direction import Tuning, view_tensors
from .initial_head import looks_untrained
from .loss_scale import LossScale

DECAY_PER_RUN, MAX_DECAY = 3.0, 0.15  # the first is divided by the training rounds
LOW_NOISE = 3e-3  # of the first measurement; with more, the steps are too short to restore the signal
USUAL_DEPTH = 2  # more layers share this much decay, because their factors multiply


def choose_decay(layout: Layout, weights_D: Vector, scale: LossScale, noise: float, training_rounds: int) -> Vector:
    """Return the fraction of each linear layer's weight that a round removes, given the initial weights."""
    head = find_structure(layout).head
    weights = view_tensors(layout, weights_D.astype(np.float64))
    layers = list_linear_layers(layout).values()
    decays_L = np.array([layer != head and looks_untrained(weights[layer.weight], layer.width) for layer in layers])
    if not scale.was_uniform and not scale.was_steep:  # neither a classifier nor a survival model
        decays_L[:] = False
    rate = min(DECAY_PER_RUN / max(1, training_rounds), MAX_DECAY)
    rate *= min(1.0, LOW_NOISE / noise) ** 4
    rate *= USUAL_DEPTH / max(USUAL_DEPTH, int(decays_L.sum()))
    return np.asarray(rate * decays_L, np.float32)


def compute_decay(layout: Layout, weights_D: Vector, rates_L: Vector, tuning: Tuning) -> Vector:
    """Return the change of the weights. A centred layer keeps its mean output."""
    weights = view_tensors(layout, weights_D.astype(np.float64))
    change_D = np.zeros(len(weights_D))
    changes = view_tensors(layout, change_D)
    for layer, rate in zip(list_linear_layers(layout).values(), rates_L, strict=True):
        changes[layer.weight] -= rate * weights[layer.weight]
    for layer, centre_I in tuning.centres.items():
        changes[layer.bias] -= changes[layer.weight].reshape(-1, layer.width) @ (centre_I * tuning.scales.get(layer, 1))
    return change_D.astype(np.float32)
