"""The privacy loss distributions of one step of the Poisson-sampled Gaussian mechanism, on a grid.

δ is convex in e^ε, so a linear interpolation between the grid's points can only overstate it. The distribution that has
the interpolated δ is therefore pessimistic (Doroshenko et al. 2022, "connect the dots").

dp-accounting computes the same distributions, but importing it takes a second in each of a site's processes, and it
visits the grid in a Python loop. The tests compare the two.

Shape suffixes: L losses on the grid.
"""

from __future__ import annotations

import math
from functools import lru_cache
from typing import TypeAlias

import numpy as np

from .distribution import Distribution, make_distribution
from .renyi import Floats

Directions: TypeAlias = tuple[Distribution, ...]  # of removing a unit's contribution, and of adding it

NUM_DEVIATIONS = 9.75  # of the noise that the grid covers; what lies beyond counts as an infinite loss
ROUNDING_FACTOR = 1 + 1e-11  # raises each probability by more than its rounding error


@lru_cache(maxsize=16)  # each round of a run needs the same few
def discretise_step(noise_multiplier: float, sampling_probability: float, interval: float) -> Directions:
    """Return the distributions of one step, with losses that are multiples of ``interval``."""
    shift, q = 1 / noise_multiplier, sampling_probability
    reach = shift * (NUM_DEVIATIONS + shift / 2)  # the largest loss without sampling
    lowest, highest = (math.log(1 - q + q * math.exp(loss)) / interval for loss in (-reach, reach))
    first, last = min(-1, math.floor(lowest)), max(1, math.ceil(highest))
    loss_L = interval * np.arange(first, last + 1)
    ratio_L = np.exp(loss_L)
    # Sampling multiplies both δ and e^ε - 1 by q (Balle, Barthe and Gaboardi 2018, theorem 2).
    excess_L = q * _compute_excess(ratio_L if q == 1 else 1 + np.expm1(loss_L) / q, shift)
    # The probability of a loss is e^loss times the change in the slope of δ there.
    before_L, after_L = np.diff(excess_L, prepend=excess_L[0]), np.diff(excess_L, append=excess_L[-1])
    mass_L = (after_L - before_L) / math.expm1(interval) - before_L
    mass_L[-first] += 1  # from max(0, 1 - e^ε)
    mass_L = ROUNDING_FACTOR * np.maximum(mass_L, 0)
    # Adding a unit swaps the two datasets, which negates each loss and divides its probability by e^loss.
    return (
        make_distribution(first, float(excess_L[-1]), mass_L, interval),
        make_distribution(-last, float(excess_L[0] / ratio_L[0]), (mass_L / ratio_L)[::-1].copy(), interval),
    )


def _compute_excess(ratio_L: Floats, shift: float) -> Floats:
    """Return δ - max(0, 1 - e^ε) of the Gaussian mechanism, for each e^ε. Unlike δ, it is precise in both tails."""
    ratio_L = np.maximum(ratio_L, 0)
    with np.errstate(divide="ignore"):
        distance_L = np.abs(np.log(ratio_L)) / shift
    near_L, far_L = _normal_tail(distance_L - shift / 2), _normal_tail(distance_L + shift / 2)
    return np.asarray(np.maximum(np.minimum(ratio_L, 1) * near_L - np.maximum(ratio_L, 1) * far_L, 0))


def _normal_tail(x_L: Floats) -> Floats:
    return np.fromiter(map(math.erfc, (x_L / math.sqrt(2)).tolist()), np.float64, len(x_L)) / 2
