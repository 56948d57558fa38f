"""Compose discrete privacy loss distributions with the FFT, and read ε from them.

This is dp-accounting's method. The library itself needs about 40 ms for each round's ε, because it bounds the tails
anew each time and searches ε in a Python loop.

Shape suffixes: L losses on the grid, T tilts, F frequencies.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

from .renyi import Floats, log_sum_exp

TAIL_MASS = 1e-15  # the most that a composition cuts off; it counts as an infinite loss
ROUNDING_MASS = 1e-15  # also counts as an infinite loss for each step, since the FFT's rounding error grows with them
_TILT_T = np.array([sign * 2.0**power for sign in (-1, 1) for power in range(-2, 9)])
_NEGLIGIBLE_NATS = 80
_NUM_LOW = 2048  # frequencies; after a few steps, the higher ones have usually vanished

Spectrum = npt.NDArray[np.complex128]


@dataclass(frozen=True, slots=True, eq=False)
class Distribution:
    """The privacy loss of one direction of the neighbouring relation.

    Attributes:
        first: The first loss, in intervals of the grid.
        infinite_mass: The probability of an infinite loss.
        log_moment_T: ln E[e^(t × loss)] over the finite losses, for each tilt t. It adds up under composition.
        low_spectra: For each length of FFT so far, the low frequencies and the largest magnitude of the others.
    """

    first: int
    infinite_mass: float
    mass_L: Floats
    log_moment_T: Floats
    low_spectra: dict[int, tuple[Spectrum, float]] = field(default_factory=dict)


def make_distribution(first: int, infinite_mass: float, mass_L: Floats, interval: float) -> Distribution:
    """Return the distribution of one step."""
    (index_L,) = np.nonzero(mass_L)
    loss_L, log_mass_L = (first + index_L) * interval, np.log(mass_L[index_L])
    log_moment_T = np.array([log_sum_exp(log_mass_L + tilt * loss_L) for tilt in _TILT_T])
    return Distribution(first, infinite_mass, mass_L, log_moment_T)


def compose(parts: Sequence[tuple[Distribution, int]], interval: float) -> Distribution:
    """Compose distributions, each a number of times."""
    log_moment_T = np.sum([count * one.log_moment_T for one, count in parts], axis=0)
    # By Chernoff's bound, each tail beyond these losses has at most half of TAIL_MASS.
    bound_T = (log_moment_T + math.log(2 / TAIL_MASS)) / _TILT_T / interval
    lowest = sum(count * one.first for one, count in parts)
    highest = sum(count * (one.first + len(one.mass_L) - 1) for one, count in parts)
    first = max(lowest, math.floor(bound_T[_TILT_T < 0].max()))
    size = min(highest, math.ceil(bound_T[_TILT_T > 0].min())) - first + 1
    period = _find_fast_length(max(size, *(len(one.mass_L) for one, _ in parts)))
    mass_L = np.roll(np.fft.irfft(_multiply_spectra(parts, period), period), (lowest - first) % period)[:size]
    infinite_mass = TAIL_MASS + sum(count * (one.infinite_mass + ROUNDING_MASS) for one, count in parts)
    return Distribution(first, infinite_mass, mass_L, log_moment_T)


def _multiply_spectra(parts: Sequence[tuple[Distribution, int]], period: int) -> Spectrum:
    """Return the spectrum of the composition. Its high frequencies are omitted if they vanish."""
    product_F = np.ones(period // 2 + 1, np.complex128)
    for one, count in sorted(parts, key=lambda part: -part[1]):
        negligible = math.exp(-_NEGLIGIBLE_NATS / count)
        spectrum_F, highest = one.low_spectra.get(period, (None, math.inf))
        if spectrum_F is None or (highest > negligible and len(product_F) > _NUM_LOW):
            spectrum_F = np.fft.rfft(one.mass_L, period)
            highest = float(np.abs(spectrum_F[_NUM_LOW:]).max(initial=0))
            one.low_spectra[period] = spectrum_F[:_NUM_LOW].copy(), highest
        if highest <= negligible:
            product_F = product_F[:_NUM_LOW]
        spectrum_F = spectrum_F[: len(product_F)]
        matters_F = np.abs(spectrum_F) > negligible  # powers are slow, and most would vanish
        product_F[~matters_F] = 0
        product_F[matters_F] *= spectrum_F[matters_F] ** count
    return product_F


def _find_fast_length(size: int) -> int:
    """Return a length of at least ``size`` with only small prime factors. There are few, so rounds share them."""
    return min(odd << (math.ceil(size / odd) - 1).bit_length() for odd in (1, 3, 5, 7))


def find_epsilon(distribution: Distribution, delta: float, interval: float) -> float:
    """Return the smallest ε ≥ 0 with δ ≥ E[max(0, 1 - e^(ε - loss))]."""
    first, infinite_mass, mass_L = distribution.first, distribution.infinite_mass, distribution.mass_L
    if not infinite_mass <= delta:
        return math.inf
    mass_L = mass_L[max(0, -first) :][::-1]  # negative losses add nothing
    weight_L = np.exp(-interval * (max(0, first) + np.arange(len(mass_L))[::-1]))
    # Between two losses, the expectation exceeds δ by excess - e^ε × weighted, with sums over the larger losses.
    excess_L, weighted_L = infinite_mass - delta + np.cumsum(mass_L), np.cumsum(mass_L * weight_L)
    next_weight_L = np.append(weight_L[1:], 1.0)
    (exceeding,) = np.nonzero((excess_L > 0) & (excess_L * next_weight_L >= weighted_L))
    if not len(exceeding):
        return 0.0
    excess, weighted = excess_L[exceeding[0]], weighted_L[exceeding[0]]
    return max(0.0, math.log(excess / weighted)) if weighted > 0 else math.inf
