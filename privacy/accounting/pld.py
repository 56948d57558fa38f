"""Privacy loss distribution (PLD) accountant (Koskela, Jälkö and Honkela 2020).

The discretisation is pessimistic, so ε is never underestimated. Gaussian mechanisms without subsampling use the
analytic formula instead, which is exact and much faster.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TypeGuard

import numpy as np

from ..curve_store import Curve
from ..events import Event, Gaussian, MatrixGaussian, PoissonSampledGaussian, Total
from .adjacency import list_samples
from .curves import accumulate
from .discretisation import Directions, discretise_step
from .distribution import Distribution, compose, find_epsilon

FINE, COARSE = 3e-4, 1e-3  # discretisation intervals of the privacy loss
BISECTION_STEPS = 60


def gaussian_epsilon(shift: float, delta: float) -> float:
    """Return the ε of a Gaussian mechanism, rounded up (Balle and Wang 2018, theorem 8).

    Solves δ = Φ(μ/2 − ε/μ) − e^ε Φ(−μ/2 − ε/μ) by bisection.

    Args:
        shift: μ, the sensitivity divided by the standard deviation. Under composition, μ² adds up.
        delta: δ, strictly between 0 and 1.
    """
    low, high = 0.0, shift**2 / 2 + shift * math.sqrt(-2 * math.log(delta))
    if gaussian_delta(0.0, shift) <= delta:
        return 0.0
    for _ in range(BISECTION_STEPS):
        middle = (low + high) / 2
        low, high = (low, middle) if gaussian_delta(middle, shift) <= delta else (middle, high)
    return high


def gaussian_shift(epsilon: float, delta: float) -> float:
    """Return the μ of the Gaussian mechanism with this ε. It is the inverse of ``gaussian_epsilon``."""
    low, high = 0.0, math.sqrt(2) * math.sqrt(epsilon) + 20  # where δ is 1
    for _ in range(BISECTION_STEPS):
        middle = (low + high) / 2
        low, high = (middle, high) if gaussian_delta(epsilon, middle) <= delta else (low, middle)
    return high


def gaussian_delta(epsilon: float, shift: float) -> float:
    """Return the δ of the Gaussian mechanism with this μ, at ``epsilon``."""
    tail = _normal_cdf(-shift / 2 - epsilon / shift)
    return _normal_cdf(shift / 2 - epsilon / shift) - (math.exp(epsilon + math.log(tail)) if tail else 0.0)


def _normal_cdf(x: float) -> float:
    return math.erfc(-x / math.sqrt(2)) / 2


def has_loss_distributions(events: Iterable[Event]) -> bool:
    """Return whether the PLD accountant supports all these events."""
    return all(isinstance(event, (Gaussian, PoissonSampledGaussian, MatrixGaussian)) for event in list_samples(events))


def pld_epsilon(events: Sequence[Event], delta: float, interval: float) -> float:
    """Return the ε of events that satisfy ``has_loss_distributions``, or 0 if there are none."""
    parts, shift_squared = _list_sampled(events, interval), sum_shifts(events)
    multiplier = 1 / math.sqrt(shift_squared) if shift_squared else math.inf
    if not parts:
        return gaussian_epsilon(1 / multiplier, delta) if shift_squared else 0.0
    if shift_squared:
        parts.append((discretise_step(multiplier, 1.0, interval), 1))
    return max(find_epsilon(one, delta, interval) for one in _compose_both(parts, interval))


def sum_shifts(events: Iterable[Event]) -> float:
    """Return the μ² of the single Gaussian mechanism into which the events without subsampling compose exactly."""
    shift_squared = 0.0
    for event in events:
        match event:
            case Gaussian():
                shift_squared += event.releases / event.noise_multiplier**2
            case MatrixGaussian():
                shift_squared += (event.sensitivity / event.noise_multiplier) ** 2
            case PoissonSampledGaussian(sampling_probability=1):
                shift_squared += event.steps / event.noise_multiplier**2
            case Total():
                shift_squared += event.shift_squared
    return shift_squared


def _list_sampled(events: Sequence[Event], interval: float) -> list[tuple[Directions, int]]:
    """Return the distributions of the steps with subsampling, each with its number of repetitions."""
    steps, totals = Counter[tuple[float, float]](), []
    for event in events:
        if _is_sampled(event):
            steps[event.noise_multiplier, event.sampling_probability] += event.steps
        elif isinstance(event, Total) and any(map(_is_sampled, event.samples)):
            totals.append(_unpack(accumulate(event, f"pld-{interval:g}", partial(_add_sampled, interval=interval))))
    # Sort, so that rounding does not depend on the order of the events.
    parts = [(discretise_step(z, q, interval), count) for (z, q), count in sorted(steps.items())]
    return [*((total, 1) for total in totals), *parts]


def _is_sampled(event: Event) -> TypeGuard[PoissonSampledGaussian]:
    return isinstance(event, PoissonSampledGaussian) and event.sampling_probability < 1


def _add_sampled(earlier: Curve, events: tuple[Event, ...], interval: float) -> Curve:
    parts = _list_sampled(events, interval)
    if not parts:
        return earlier
    if earlier:
        parts.append((_unpack(earlier), 1))
    fields = [(one.first, one.infinite_mass, one.mass_L, one.log_moment_T) for one in _compose_both(parts, interval)]
    return tuple(np.asarray(value, np.float64) for values in fields for value in values)


def _unpack(curve: Curve) -> Directions:
    return tuple(Distribution(int(one[0]), float(one[1]), one[2], one[3]) for one in (curve[:4], curve[4:]))


def _compose_both(parts: Sequence[tuple[Directions, int]], interval: float) -> Directions:
    return tuple(compose([(both[side], count) for both, count in parts], interval) for side in range(2))
