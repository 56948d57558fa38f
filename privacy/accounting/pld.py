"""Prices by privacy loss distributions (Koskela, Jälkö and Honkela 2020), as dp-accounting has them.

Its probabilities are rounded so that a price is never too low (Doroshenko et al. 2022, "connect the dots").

The price of Gaussian mechanisms whose data were all in every release: exact, and in microseconds.
"""

from __future__ import annotations

import importlib.util
import math
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache, reduce
from typing import TYPE_CHECKING, Any, TypeAlias

from ..events import Event, Gaussian, MatrixGaussian, PoissonSampledGaussian

BISECTION_STEPS = 60


def gaussian_epsilon(shift: float, delta: float) -> float:
    """The ε of one Gaussian mechanism, which is what any number of them come to (Balle and Wang 2018, theorem 8).

    Where δ(ε) = Φ(μ/2 − ε/μ) − e^ε Φ(−μ/2 − ε/μ) is δ; never lower than that.

    Args:
        shift: μ, the sensitivity over the standard deviation; of several the root of the sum of squares.
        delta: δ, within 0 and 1.
    """
    low, high = 0.0, shift**2 / 2 + shift * math.sqrt(-2 * math.log(delta))
    if _delta(0.0, shift) <= delta:
        return 0.0
    for _ in range(BISECTION_STEPS):
        middle = (low + high) / 2
        low, high = (low, middle) if _delta(middle, shift) <= delta else (middle, high)
    return high


def _delta(epsilon: float, shift: float) -> float:
    far = _below(-shift / 2 - epsilon / shift)
    return _below(shift / 2 - epsilon / shift) - (math.exp(epsilon + math.log(far)) if far else 0.0)


def _below(x: float) -> float:
    """Φ(x)."""
    return math.erfc(-x / math.sqrt(2)) / 2


if TYPE_CHECKING:
    Distribution: TypeAlias = Any  # dp_accounting has no types

FINE, COARSE = 3e-4, 1e-3  # intervals of losses that are not told apart


def has_loss_distributions(events: Iterable[Event]) -> bool:
    """Whether all events are of those whose loss distribution the libraries know."""
    return all(isinstance(event, (Gaussian, PoissonSampledGaussian, MatrixGaussian)) for event in events)


def has_dp_accounting() -> bool:
    """Whether dp-accounting is."""
    return importlib.util.find_spec("dp_accounting") is not None


def pld_epsilon(events: Iterable[Event], delta: float, interval: float) -> float:
    """The ε of ``known`` events, for a δ within 0 and 1. Nothing happened: 0.

    Equal steps are counted, and each kind's distribution is remembered, so that another round costs one composition.
    """
    # In one order, whatever order they came in: rounding must not tell.
    steps = sorted(count_steps(events).items())
    if not steps:
        return 0.0
    if len(steps) == 1 and steps[0][0][1] == 1:
        return gaussian_epsilon(1 / steps[0][0][0], delta)
    parts = [_of_one(z, q, interval) if count == 1 else _composed(z, q, count, interval) for (z, q), count in steps]
    return float(reduce(lambda left, right: left.compose(right), parts).get_epsilon_for_delta(delta))


def count_steps(events: Iterable[Event]) -> Counter[tuple[float, float]]:
    """How many steps were taken of each noise multiplier and sampling probability, for ``known`` events.

    All of those without sampling are one Gaussian mechanism, exactly.
    """
    shift_squared, steps = 0.0, Counter[tuple[float, float]]()
    for event in events:
        match event:
            case Gaussian():
                shift_squared += event.releases / event.noise_multiplier**2
            case MatrixGaussian():
                shift_squared += (event.sensitivity / event.noise_multiplier) ** 2
            case PoissonSampledGaussian(sampling_probability=1):
                shift_squared += event.steps / event.noise_multiplier**2
            case PoissonSampledGaussian():
                steps[event.noise_multiplier, event.sampling_probability] += event.steps
    if shift_squared:
        steps[1 / math.sqrt(shift_squared), 1.0] = 1
    return steps


@lru_cache(maxsize=16)
def _composed(noise_multiplier: float, sampling_probability: float, steps: int, interval: float) -> Distribution:
    return _of_one(noise_multiplier, sampling_probability, interval).self_compose(steps)


@lru_cache(maxsize=16)
def _of_one(noise_multiplier: float, sampling_probability: float, interval: float) -> Distribution:
    from dp_accounting.pld import privacy_loss_distribution

    return privacy_loss_distribution.from_gaussian_mechanism(
        noise_multiplier, value_discretization_interval=interval, sampling_prob=sampling_probability
    )
