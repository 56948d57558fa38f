"""The changes that the server makes to the initial head. Only public values are read here.

PyTorch chooses random weights for inputs of about unit size. On larger inputs, a linear model gives confident random
predictions. The measured loss then says nothing about the task, and the steps that follow from it are far too long.

Shape suffixes: D trainable values, I inputs and O outputs of the head.
"""

from __future__ import annotations

import math

import numpy as np

from ...models.layout import Layout, Role
from ...models.structure import find_structure
from ..interface import Vector
from .direction import Tuning, view_tensors
from .recipe import BIAS_CLIP_FACTOR, CLIP_FACTOR
from .statistics import Floats

LARGE_OUTPUT = 2.0  # standardised inputs give 0.58
# Not zero: strict sites train from a model only once, so two runs must not arrive at the same weights.
_SHRUNK_OUTPUT = 0.01
_ROUNDING = 1.01  # of a weight that was stored in half precision
_STANDARD_ERRORS = 4.0


def has_untrained_head(layout: Layout, weights_D: Vector) -> bool:
    """Return whether only a head with a bias trains, and its values are distributed as in a new ``nn.Linear``."""
    structure = find_structure(layout)
    if structure.head is None or not structure.has_bias or structure.body:
        return False
    return looks_untrained(weights_D, structure.head.width)


def looks_untrained(values: Vector | Floats, width: int) -> bool:
    """Return whether values are distributed like those of a new ``nn.Linear`` with ``width`` inputs."""
    # These are uniform between 0 and 1 in a new layer.
    sizes_D = np.abs(values, dtype=np.float64) * math.sqrt(width)
    if sizes_D.max() > _ROUNDING:
        return False
    return bool(abs(sizes_D.mean() - 0.5) <= _STANDARD_ERRORS / math.sqrt(12 * sizes_D.size))


def choose_start(layout: Layout, weights_D: Vector, tuning: Tuning | None) -> Vector:
    """Return the weights from which a round starts. That is ``weights_D`` itself unless the head is untrained.

    Round 1 has no ``tuning``, and measures without such a head's weight. Later, it is shrunk if its outputs are large.
    """
    if not has_untrained_head(layout, weights_D):
        return weights_D
    factor = 0.0
    if tuning is not None:
        output = _estimate_output(_read_weight(layout, weights_D), tuning)
        if output <= LARGE_OUTPUT:
            return weights_D
        factor = _SHRUNK_OUTPUT / output
    start_D = np.array(weights_D)
    _read_weight(layout, start_D)[:] *= factor
    return start_D


def shift_bias(layout: Layout, weights_D: Vector, offset_O: Floats) -> Vector:
    """Return the weights with an offset added to the head's bias."""
    shifted_D = weights_D.astype(np.float64)
    (bias,) = find_structure(layout).groups["bias"]
    view_tensors(layout, shifted_D)[bias] += offset_O
    return shifted_D.astype(np.float32)


def _estimate_output(weight_OI: Vector, tuning: Tuning) -> float:
    """Return the typical size of a random weight's outputs. The ratio of the clip norms gives the inputs' spread."""
    (centre_I,) = tuning.centres.values()
    error = tuning.groups["bias"].clip_norm / BIAS_CLIP_FACTOR
    spread = tuning.groups["head"].clip_norm / (CLIP_FACTOR * error)
    input_norm = math.hypot(spread, float(np.linalg.norm(centre_I)))
    return input_norm * math.sqrt(np.square(weight_OI, dtype=np.float64).mean())


def _read_weight(layout: Layout, weights_D: Vector) -> Vector:
    weight = layout.of(Role.TRAINABLE)[0]
    return weights_D[: weight.size].reshape(weight.shape)
