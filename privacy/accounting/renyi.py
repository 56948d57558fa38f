"""Rényi DP (RDP) accountant. It supports every event and takes milliseconds, but is looser than ``pld``.

Shape suffix: A orders of the divergence.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, assert_never

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError
from ..events import (
    DiscreteGaussianSum,
    Event,
    FixedSizeGaussian,
    Gaussian,
    MatrixGaussian,
    NoiselessRelease,
    PoissonSampledGaussian,
    PoissonSampledReplacement,
    SkellamSum,
)
from .adjacency import require_one_adjacency
from .subsampling import fixed_size_divergence, replacement_divergence, sampled_divergence

# Closely spaced small orders serve large ε, and very large orders serve small ε.
ORDERS: Final = (*(1 + tenths / 10 for tenths in range(1, 100)), *range(11, 257), *(2**power for power in range(9, 17)))

RdpCurve = npt.NDArray[np.float64]


def epsilon(events: Iterable[Event], delta: float) -> float:
    """Return the RDP bound on the ε of the composition of privacy events, or 0 if there are none.

    Args:
        events: The releases to compose.
        delta: Target δ, strictly between 0 and 1.

    Raises:
        ConfigError: δ is out of range, or the events mix neighbouring relations.
    """
    events = tuple(events)
    require_one_adjacency(events)
    total_A = np.zeros(len(ORDERS))
    for event in events:
        total_A += divergence(event)
    return to_epsilon(total_A, delta) if total_A.any() else 0.0


def divergence(event: Event) -> RdpCurve:
    """Return a bound on the event's Rényi divergence, in both directions, at each of ``ORDERS``."""
    match event:
        case NoiselessRelease():
            return np.full(len(ORDERS), np.inf)
        case SkellamSum():
            return event.releases * _interpolate_orders(partial(skellam_divergence, event))
        case DiscreteGaussianSum():
            return event.releases * 0.5 * concentrated_epsilon(event) ** 2 * np.array(ORDERS, np.float64)
        case Gaussian():
            return event.releases / (2 * event.noise_multiplier**2) * np.array(ORDERS, np.float64)
        case MatrixGaussian():
            return 0.5 * (event.sensitivity / event.noise_multiplier) ** 2 * np.array(ORDERS, np.float64)
        case PoissonSampledGaussian():
            return event.steps * np.array(
                sampled_divergence(event.noise_multiplier, event.sampling_probability, ORDERS)
            )
        case PoissonSampledReplacement():
            return event.steps * replacement_divergence(event.noise_multiplier, event.sampling_probability, ORDERS)
        case FixedSizeGaussian():
            rate = event.batch_size / event.population
            at = partial(fixed_size_divergence, event.noise_multiplier, rate)
            return event.steps * _interpolate_orders(at)
        case _:
            assert_never(event)


def to_epsilon(divergence_A: RdpCurve, delta: float) -> float:
    """Convert an RDP curve to ε at a δ strictly between 0 and 1 (Canonne et al. 2020, proposition 12).

    ε = min over α of D_α + ln((α - 1)/α) - (ln δ + ln α)/(α - 1).
    """
    if not 0 < delta < 1:
        raise ConfigError(f"delta is {delta}, expected a number between 0 and 1")
    order_A = np.array(ORDERS, np.float64)
    epsilon_A = divergence_A + np.log1p(-1 / order_A) - (math.log(delta) + np.log(order_A)) / (order_A - 1)
    best = float(np.min(epsilon_A))
    return math.inf if math.isnan(best) else max(0.0, best)


def skellam_divergence(event: SkellamSum, order: int) -> float:
    """Return the RDP of one Skellam release at an integer order α > 1.

    αΔ₂²/2μ + min(((2α - 1)Δ₂² + 6Δ₁)/4μ², 3Δ₁/2μ) (Agarwal, Kairouz and Liu 2021, corollary 3.6).
    """
    squared, l1, mu = event.l2_sensitivity**2, event.l1_sensitivity, event.variance
    extra = min(((2 * order - 1) * squared + 6 * l1) / (4 * mu**2), 3 * l1 / (2 * mu))
    return order * squared / (2 * mu) + extra


def concentrated_epsilon(event: DiscreteGaussianSum) -> float:
    """Return the ε for which one release is ½ε²-concentrated DP (Kairouz, Liu and Steinke 2021, theorem 1).

    ε = min(√(Δ₂²/nσ² + τd/2), Δ₂/(σ√n) + τ√d). The term τ = 10 Σ_{k<n} e^(-2π²σ²k/(k+1)) bounds how far a sum of
    discrete Gaussians is from a single one.
    """
    n, d, variance = event.num_sites, event.num_coordinates, event.site_variance
    tau = 10 * math.fsum(math.exp(-2 * math.pi**2 * variance * k / (k + 1)) for k in range(1, n))
    shift = event.l2_sensitivity / math.sqrt(n * variance)
    return min(math.sqrt(shift**2 + tau * d / 2), shift + tau * math.sqrt(d))


def _interpolate_orders(divergence_at: Callable[[int], float]) -> RdpCurve:
    """Extend a bound at integer orders to all ``ORDERS``.

    (α - 1) D_α is convex and 0 at α = 1, so its linear interpolation is an upper bound.
    """
    integers = [1, *(int(order) for order in ORDERS if order == int(order))]
    curve = [0.0, *((order - 1) * divergence_at(order) for order in integers[1:])]
    order_A = np.array(ORDERS, np.float64)
    return np.asarray(np.interp(order_A, integers, curve) / (order_A - 1))
