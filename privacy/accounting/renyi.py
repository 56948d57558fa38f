"""Rényi DP (RDP) accountant. It supports every event and takes milliseconds, but is looser than ``pld``.

The RDP of the subsampled Gaussian mechanism is computed in log space to avoid overflow. Poisson sampling follows
Mironov, Talwar and Zhang 2019. Sampling without replacement follows Wang, Balle and Kasiviswanathan 2019, theorem 9. z
is the noise multiplier, q the sampling probability, and D_α the Rényi divergence of order α.

Shape suffixes: A orders of the divergence, K terms of a sum, X integration points.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Final, assert_never

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError
from ..curve_store import Curve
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
    Total,
)
from .adjacency import list_samples, require_one_adjacency
from .curves import accumulate

# Closely spaced small orders serve large ε, and very large orders serve small ε.
ORDERS: Final = (*(1 + tenths / 10 for tenths in range(1, 100)), *range(11, 257), *(2**power for power in range(9, 17)))

RdpCurve = npt.NDArray[np.float64]
Floats = npt.NDArray[np.float64]
LOG_TWO_PI = math.log(2 * math.pi)
MIN_INTEGRABLE_NOISE = 0.05  # below this, the integration grid exhausts memory, and there is no useful privacy anyway
MAX_MOMENTS = 256  # higher orders use only the bound that needs no moments
NEGLIGIBLE_NATS = 100  # terms this far below the largest cannot change a sum in double precision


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
    if NoiselessRelease() in list_samples(events):  # the other events cannot change an infinite ε
        events = (NoiselessRelease(),)
    (total_A,) = _add_divergences((), events)
    return to_epsilon(total_A, delta) if total_A.any() else 0.0


def _add_divergences(earlier: Curve, events: tuple[Event, ...]) -> Curve:
    total_A = earlier[0] if earlier else np.zeros(len(ORDERS))
    for event in events:
        total_A = total_A + divergence(event)
    return (total_A,)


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
        case Total():
            return accumulate(event, "rdp", _add_divergences)[0]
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


def log_sum_exp(log_K: Floats) -> float:
    """Return ln Σ e^x."""
    largest = float(log_K.max())
    if not math.isfinite(largest):
        return largest
    return largest + math.log(float(np.exp(log_K[log_K >= largest - NEGLIGIBLE_NATS] - largest).sum()))


@lru_cache(maxsize=1024)
def log_binomials(n: int) -> Floats:
    """Return ln C(n, k) for k from 0 to n."""
    log_factorial_K = np.concatenate(([0.0], np.cumsum(np.log(np.arange(1, n + 1, dtype=np.float64)))))
    return np.asarray(log_factorial_K[n] - log_factorial_K - log_factorial_K[::-1])


def log_gaussian_mean(deviation: float, power: float, log_base: Callable[[Floats], Floats]) -> float:
    """Return ln E[base(x)^power] for x ~ N(0, σ²), where σ is ``deviation``, by the trapezoidal rule.

    The base must grow no faster than the likelihood ratio of N(1, σ²) to N(0, σ²). The bases used here are analytic
    within πσ² of the real line, so a step of min(σ, σ²) / 4 is accurate to double precision.
    """
    step = min(deviation, deviation**2) / 4
    x_X = np.arange(-20 * deviation, power + 20 * deviation, step)
    log_density_X = -0.5 * (x_X / deviation) ** 2 - math.log(deviation) - 0.5 * LOG_TWO_PI
    return log_sum_exp(power * log_base(x_X) + log_density_X) + math.log(step)


def replacement_divergence(noise_multiplier: float, sampling_probability: float, orders: tuple[float, ...]) -> Floats:
    """Return a bound on the RDP of one Poisson-sampled Gaussian step in which one unit is replaced, at each order.

    A replacement is a removal and an addition, which the weak triangle inequality combines (Mironov 2017, corollary 4).
    The step also reveals no more than one without sampling, at twice the sensitivity.
    """
    removed, added = (
        np.array(sampled_divergence(noise_multiplier, sampling_probability, tuple(2 * a - less for a in orders)))
        for less in (0, 1)
    )
    alpha = np.array(orders, np.float64)
    return np.asarray(np.minimum((alpha - 0.5) / (alpha - 1) * removed + added, 2 * alpha / noise_multiplier**2))


@lru_cache(maxsize=256)
def sampled_divergence(
    noise_multiplier: float, sampling_probability: float, orders: tuple[float, ...]
) -> tuple[float, ...]:
    """Return the RDP of one Poisson-sampled Gaussian step at each order α > 1.

    This is D_α of (1 - q) N(0, z²) + q N(1, z²) from N(0, z²); the reverse direction is never larger. Integer orders
    use the binomial sum (section 3.3), and others numerical integration. Very small z uses the upper bound for q = 1.
    """
    z, q = noise_multiplier, sampling_probability
    if q == 1 or z < MIN_INTEGRABLE_NOISE:
        return tuple(order / (2 * z * z) for order in orders)

    def log_ratio(x_X: Floats) -> Floats:
        return np.asarray(np.logaddexp(math.log1p(-q), math.log(q) + (2 * x_X - 1) / (2 * z * z)))

    return tuple(
        (_log_moment(z, q, int(order)) if order == int(order) else log_gaussian_mean(z, order, log_ratio)) / (order - 1)
        for order in orders
    )


def _log_moment(z: float, q: float, order: int) -> float:
    """Return ln Σ_k C(α, k) (1 - q)^(α - k) q^k e^(k(k - 1)/2z²)."""
    k_K = np.arange(order + 1, dtype=np.float64)
    log_drawn_K = (order - k_K) * math.log1p(-q) + k_K * math.log(q)
    return log_sum_exp(log_binomials(order) + log_drawn_K + k_K * (k_K - 1) / (2 * z * z))


def fixed_size_divergence(noise_multiplier: float, rate: float, order: int) -> float:
    """Return an RDP bound at an integer order α > 1 for fixed-size batches, under replace-one adjacency.

    (α - 1) D_α ≤ ln(1 + Σ_{j ≥ 2} C(α, j) q^j min(4 √(χ_{2⌊j/2⌋} χ_{2⌈j/2⌉}), 2 e^((j - 1) G_j))), where q is ``rate``,
    G_j is the RDP of the plain Gaussian mechanism, and χ_j = E[(L - 1)^j] for its likelihood ratio L.
    """
    z = noise_multiplier
    if rate == 1:
        return order / (2 * z * z)
    j_K = np.arange(2, order + 1)
    log_term_K = math.log(2) + j_K * (j_K - 1.0) / (2 * z * z)
    if order <= MAX_MOMENTS:
        log_chi_K = np.array([0.5 * (_log_chi(z, j // 2 * 2) + _log_chi(z, (j + 1) // 2 * 2)) for j in j_K.tolist()])
        log_term_K = np.minimum(log_term_K, math.log(4) + log_chi_K)
    log_summand_K = log_binomials(order)[2:] + j_K * math.log(rate) + log_term_K
    return log_sum_exp(np.append(log_summand_K, 0.0)) / (order - 1)


@lru_cache(maxsize=1024)
def _log_chi(z: float, power: int) -> float:
    """Return ln E[(N(1, z²)/N(0, z²) - 1)^power] for an even power, at N(0, z²)."""

    def log_distance(x_X: Floats) -> Floats:
        loss_X = (2 * x_X - 1) / (2 * z * z)
        larger_X = np.abs(loss_X)
        with np.errstate(divide="ignore"):  # the ratio is 1 where the loss is 0
            return np.asarray(np.maximum(loss_X, 0) + np.log(-np.expm1(-larger_X)))

    return log_gaussian_mean(z, power, log_distance)
