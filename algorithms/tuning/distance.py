"""The distance that all sites cover in a round, and the momentum with which the server extends it.

Distances count in steps of plain SGD. The distance of a run grows with the typical site's size. The server's momentum
covers as much of that growth as the number of rounds allows, and local training covers the rest.

The number of a site's steps is part of its privacy charge, so it follows from the plan and the site's own size alone.
The server chooses only how far those steps go, which is post-processing.

Shape suffixes: D trainable values.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass

import numpy as np

from ..interface import Vector
from .length import MAX_DOUBLINGS, Lengthening, compute_noise_gain, divide_doublings

ROUNDS_PER_GAIN = 3.75  # the run must last this many time constants of the momentum, or the model does not settle
MAX_SERVER_DOUBLINGS = 2  # beyond it, more local steps train a network better
SPARE_DOUBLINGS = 1  # short rounds drift less, so even small sites gain from a longer distance
_LOCAL_MOMENTA = [percent / 100 for percent in range(91)]


@dataclass(frozen=True, slots=True)
class Distance:
    """The factors by which local training and the server's momentum lengthen the plan's steps."""

    local: float = 1.0
    server: float = 1.0


@dataclass(frozen=True, slots=True)
class Stride:
    """A factor of at most 1 for the length of a site's steps, and their momentum."""

    scale: float = 1.0
    momentum: float = 0.0


def choose_site_steps(octaves: float, training_rounds: int) -> Lengthening:
    """Return the factor for a site's steps. It is 1 unless the site's size is beyond the server's momentum."""
    local = _choose_local_part(octaves, training_rounds)
    return Lengthening(local.factor, relative_size=2**octaves)


def choose_distance(octaves: float, steps: int, training_rounds: int, *, adds_momentum: bool) -> Distance:
    """Return the distance that suits a site of a size.

    Args:
        octaves: The typical result of ``measure_octaves``.
        steps: The plan's steps per round.
        adds_momentum: Whether sites may add momentum to the plan's optimizer.
    """
    local = _choose_local_part(octaves, training_rounds)
    factor = float(local.factor)
    if adds_momentum:
        factor *= compute_noise_gain(local.momentum, local.factor * steps)
    server_octaves = min(max(octaves, 0.0) + SPARE_DOUBLINGS, _count_server_doublings(training_rounds))
    return Distance(factor, 2**server_octaves)


def fit_stride(distance: float, steps: int, *, adds_momentum: bool) -> Stride:
    """Return the stride with which a site's steps come closest to a distance. Longer steps would be unstable."""
    ratio = distance / steps
    if ratio <= 1:
        return Stride(ratio)
    if not adds_momentum:
        return Stride()
    last = len(_LOCAL_MOMENTA) - 1
    index = bisect_left(_LOCAL_MOMENTA, ratio, hi=last, key=lambda momentum: compute_noise_gain(momentum, steps))
    momentum = _LOCAL_MOMENTA[index]
    return Stride(min(1.0, ratio / compute_noise_gain(momentum, steps)), momentum)


def accelerate(update_D: Vector, velocity_D: Vector, gain: float) -> tuple[Vector, Vector]:
    """Return the step and the next velocity of Nesterov momentum that multiplies a constant update by ``gain``."""
    momentum = np.float32(1 - 1 / gain)
    velocity_D = update_D + momentum * velocity_D
    return update_D + momentum * velocity_D, velocity_D


def _choose_local_part(octaves: float, training_rounds: int) -> Lengthening:
    # A mean of equal sizes can fall just short of them after secure aggregation has rounded it.
    doublings = min(math.floor(round(octaves, 1)), MAX_DOUBLINGS)
    return divide_doublings(max(0, doublings - _count_server_doublings(training_rounds)))


def _count_server_doublings(training_rounds: int) -> int:
    doublings = math.floor(math.log2(max(1.0, training_rounds / ROUNDS_PER_GAIN)))
    return min(doublings, MAX_SERVER_DOUBLINGS)
