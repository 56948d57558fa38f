"""The distance that all sites cover in a round, and the momentum with which the server extends it.

Distances count in steps of plain SGD. The distance of a run grows with the typical site's size. The server's momentum
covers the first part of that growth if there are enough rounds, and local training covers the rest.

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
from .length import MAX_DOUBLINGS, Lengthening, compute_noise_gain

ROUNDS_PER_GAIN = 3.75  # the run must last this many time constants of the momentum, or the model does not settle
STEPS_PER_GAIN = 4  # likewise for a round, in which local momentum starts at zero
MAX_SERVER_DOUBLINGS = 2
LARGE_SERVER_DOUBLINGS = 1  # if sites take more steps anyway; their own momentum then trains a network better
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


def choose_site_steps(octaves: float, steps: int, training_rounds: int) -> Lengthening:
    """Return the factor for a site's steps. It is 1 unless the site's size is beyond the server's momentum."""
    local = _choose_local_part(octaves, steps, training_rounds)
    return Lengthening(local.factor, relative_size=2**octaves)


def choose_distance(octaves: float, steps: int, training_rounds: int, *, adds_momentum: bool) -> Distance:
    """Return the distance that suits a site of a size.

    Args:
        octaves: The typical result of ``measure_octaves``.
        steps: The plan's steps per round.
        adds_momentum: Whether sites may add momentum to the plan's optimizer.
    """
    local = _choose_local_part(octaves, steps, training_rounds)
    factor = float(local.factor)
    if adds_momentum:
        factor /= 1 - local.momentum
    server_octaves = min(max(octaves, 0.0) + SPARE_DOUBLINGS, _count_server_doublings(octaves, training_rounds))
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


def _choose_local_part(octaves: float, steps: int, training_rounds: int) -> Lengthening:
    doublings = max(0, _count_doublings(octaves) - _count_server_doublings(octaves, training_rounds))
    gain = 2 ** (doublings // 2)
    factor = 2**doublings // gain
    while gain > 1 and factor * steps < STEPS_PER_GAIN * gain:
        factor *= 2
        gain //= 2
    return Lengthening(factor, 1 - 1 / gain)


def _count_doublings(octaves: float) -> int:
    # A mean of equal sizes can fall just short of them after secure aggregation has rounded it.
    return min(math.floor(round(octaves, 1)), MAX_DOUBLINGS)


def _count_server_doublings(octaves: float, training_rounds: int) -> int:
    by_rounds = math.floor(math.log2(max(1.0, training_rounds / ROUNDS_PER_GAIN)))
    if _count_doublings(octaves) > MAX_SERVER_DOUBLINGS:
        return min(by_rounds, LARGE_SERVER_DOUBLINGS)
    return min(by_rounds, MAX_SERVER_DOUBLINGS)
