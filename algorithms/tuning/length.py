"""The steps and the momentum with which a site uses data whose mean gradient has little noise.

The length of a step is bounded by the stability of gradient descent, whereas the noise allows a distance that grows in
proportion to the number of records. A large site covers that distance half by more steps and half by momentum.

A site's *gain* is the factor by which that lengthens its update. A mean that is weighted by size would count the size
twice. As in FedNova (Wang et al. 2020), sites therefore divide their updates by their gains. The server divides the
mean by the mean of 1 / gain, so the result is still a convex combination of the sites' models.

Shape suffixes: S statistics.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from ...plan import LocalTraining
from ..interface import Vector

RECORDS_PER_NOISE = 512  # the plan's steps suit this many records at a noise multiplier of 1 for the whole run
LEAST_NOISE = 0.5  # below it, the number of records limits a model more than the noise does
MAX_DOUBLINGS = 7
GAIN_EXPONENT = 2 / 3  # at 1 a large site loses a class that only it has, and at 0 the small sites lose theirs
SIZES_PER_OCTAVE = 4  # coarser than the noise levels, which a site sends anyway


@dataclass(frozen=True, slots=True)
class Lengthening:
    """A factor for the plan's steps, and the momentum of SGD.

    ``relative_size`` is the rounded number of records, in units of the number from which a site takes more steps.
    """

    factor: int = 1
    momentum: float = 0.0
    relative_size: float = 1.0


def choose_lengthening(num_units: int, noise_multiplier: float) -> Lengthening:
    """Return a site's setting, given the noise multiplier of one release that would cost the run's whole ε."""
    octaves = measure_octaves(num_units, noise_multiplier)
    doublings = min(math.floor(octaves), MAX_DOUBLINGS)
    by_momentum = doublings // 2
    return Lengthening(2 ** (doublings - by_momentum), 1 - 0.5**by_momentum, max(1.0, 2 ** (octaves - 1)))


def measure_octaves(num_units: int, noise_multiplier: float) -> float:
    """Return the rounded base-2 logarithm of a site's size, relative to the size that the plan's steps suit."""
    ratio = num_units / (RECORDS_PER_NOISE * max(noise_multiplier, LEAST_NOISE))
    return math.floor(SIZES_PER_OCTAVE * math.log2(max(ratio, 1.0))) / SIZES_PER_OCTAVE


def allows_momentum(training: LocalTraining) -> bool:
    """Return whether a plan leaves the momentum of local training to the automatic settings."""
    return not training.momentum and not training.keep_optimizer_state


def estimate_gain(path_factor: float, relative_size: float) -> float:
    """Return the gain of a site whose steps and momentum cover ``path_factor`` times the plan's distance.

    The update grows by that factor only where the gradient stays constant. It does not grow where local training
    converges, as for a class that only this site has. The estimate lies between the two cases.
    """
    # The path doubles at a threshold. Sites of nearly the same size must still have nearly the same weight.
    return math.pow(min(path_factor, relative_size), GAIN_EXPONENT)


def compute_noise_gain(momentum: float, steps: int) -> float:
    """Return the factor by which momentum that starts at zero multiplies the noise in the sum of a round's steps."""
    if not momentum:
        return 1.0
    squares = sum((1 - momentum**remaining) ** 2 for remaining in range(1, steps + 1))
    return math.sqrt(squares / steps) / (1 - momentum)


def encode_gain(statistics_S: Vector, gain: float) -> Vector:
    """Return the statistics with 1 / gain - 1 in the highest bin of the loss.

    That bin is otherwise empty, so statistics without a gain state a gain of 1.
    """
    return np.append(statistics_S[:-1], 1 / gain - 1).astype(np.float32)


def decode_gain(mean_S: Vector) -> tuple[Vector, float]:
    """Split a mean of the results of ``encode_gain`` into the statistics and the harmonic mean of the gains."""
    inverse = np.clip(1 + float(mean_S[-1]), 0.5**MAX_DOUBLINGS, 1.0)
    return encode_gain(mean_S, 1.0), float(1 / inverse)
