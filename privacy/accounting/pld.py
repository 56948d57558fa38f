"""Privacy loss distribution (PLD) accountant (Koskela, Jälkö and Honkela 2020), using dp-accounting.

The discretisation is pessimistic, so ε is never underestimated (Doroshenko et al. 2022, "connect the dots"). Gaussian
mechanisms without subsampling use the analytic formula instead, which is exact and much faster.
"""

from __future__ import annotations

import importlib.util
import math
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache, reduce
from typing import Any, TypeAlias

from ..events import Event, Gaussian, MatrixGaussian, PoissonSampledGaussian

Distribution: TypeAlias = Any  # dp_accounting is untyped
_Steps: TypeAlias = tuple[tuple[tuple[float, float], int], ...]  # sorted items of ``count_steps``

FINE, COARSE = 3e-4, 1e-3  # discretisation intervals of the privacy loss
BISECTION_STEPS = 60
GROUP_SIZE = 4  # kinds of steps that are composed together, so that a round redoes few of those of earlier studies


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
    return all(isinstance(event, (Gaussian, PoissonSampledGaussian, MatrixGaussian)) for event in events)


def has_dp_accounting() -> bool:
    """Return whether dp-accounting is installed."""
    return importlib.util.find_spec("dp_accounting") is not None


def pld_epsilon(events: Iterable[Event], delta: float, interval: float) -> float:
    """Return the ε of events that satisfy ``has_loss_distributions``, or 0 if there are none.

    Equal steps are grouped and their distributions cached, so another round needs only one new composition.
    """
    # Sort, so that rounding does not depend on the order of the events.
    steps = sorted(count_steps(events).items())
    if not steps:
        return 0.0
    if len(steps) == 1 and steps[0][0][1] == 1:
        return gaussian_epsilon(1 / steps[0][0][0], delta)
    return _compute_epsilon(tuple(steps), delta, interval)


@lru_cache(maxsize=4096)  # a site asks for one history several times per round: to check, charge and report it
def _compute_epsilon(steps: _Steps, delta: float, interval: float) -> float:
    groups = [_compose_group(steps[at : at + GROUP_SIZE], interval) for at in range(0, len(steps), GROUP_SIZE)]
    return float(reduce(lambda left, right: left.compose(right), groups).get_epsilon_for_delta(delta))


def count_steps(events: Iterable[Event]) -> Counter[tuple[float, float]]:
    """Count the steps for each (noise multiplier, sampling probability).

    Events without subsampling compose exactly into a single Gaussian step.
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
def _compose_group(steps: _Steps, interval: float) -> Distribution:
    parts = [_step_pld(z, q, interval) if count == 1 else _compose(z, q, count, interval) for (z, q), count in steps]
    return reduce(lambda left, right: left.compose(right), parts)


@lru_cache(maxsize=16)
def _compose(noise_multiplier: float, sampling_probability: float, steps: int, interval: float) -> Distribution:
    return _step_pld(noise_multiplier, sampling_probability, interval).self_compose(steps)


@lru_cache(maxsize=16)
def _step_pld(noise_multiplier: float, sampling_probability: float, interval: float) -> Distribution:
    from dp_accounting.pld import privacy_loss_distribution

    # The default relation has the same distribution as zero-out, which dp-accounting calls REPLACE_SPECIAL.
    return privacy_loss_distribution.from_gaussian_mechanism(
        noise_multiplier, value_discretization_interval=interval, sampling_prob=sampling_probability
    )
