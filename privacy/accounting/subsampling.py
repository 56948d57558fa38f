"""The Rényi divergence of one step of DP-SGD (Mironov, Talwar and Zhang 2019). Shape suffixes: K terms, X points.

The Rényi divergence of a step over a batch of one size (Wang, Balle and Kasiviswanathan 2019, theorem 9).

Shape suffixes: K terms, X points.

Sums and integrals of what no double holds, by its logarithm. Shape suffixes: K terms, X points.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import lru_cache

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]

LOG_TWO_PI = math.log(2 * math.pi)


def log_sum_exp(log_K: Floats) -> float:
    """ln Σ e^x."""
    most = float(np.max(log_K))
    return most if math.isinf(most) else most + math.log(float(np.sum(np.exp(log_K - most))))


def log_binomials(n: int) -> Floats:
    """ln of n over k, for k from 0 to n."""
    log_factorial_K = np.concatenate(([0.0], np.cumsum(np.log(np.arange(1, n + 1, dtype=np.float64)))))
    return np.asarray(log_factorial_K[n] - log_factorial_K - log_factorial_K[::-1])


def log_gaussian_mean(deviation: float, power: float, log_base: Callable[[Floats], Floats]) -> float:
    """ln E[base(x)^power] for x ~ N(0, deviation²), where the base grows no faster than N(1, ·) from N(0, ·).

    By trapezoids. The bases here are analytic but at a distance of π deviation² from the real line, so that steps of a
    quarter of the deviation, and of its square, leave no error that a double holds.
    """
    step = min(deviation, deviation**2) / 4
    x_X = np.arange(-20 * deviation, power + 20 * deviation, step)
    log_density_X = -0.5 * (x_X / deviation) ** 2 - math.log(deviation) - 0.5 * LOG_TWO_PI
    return log_sum_exp(power * log_base(x_X) + log_density_X) + math.log(step)


MIN_INTEGRABLE_NOISE = 0.05  # below, the integral needs more points than memory holds, and nothing is private anyway


@lru_cache(maxsize=256)
def sampled_divergence(
    noise_multiplier: float, sampling_probability: float, orders: tuple[float, ...]
) -> tuple[float, ...]:
    """D_α of (1 - q) N(0, z²) + q N(1, z²) from N(0, z²), at each order above 1; the other way round it is no larger.

    Whole orders by the sum over how often the example is drawn (section 3.3), others by the integral itself; where
    there is hardly any noise, as if it were always drawn, which is no less.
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
    """ln Σ_k C(α, k) (1 - q)^(α - k) q^k e^(k(k - 1)/2z²)."""
    k_K = np.arange(order + 1, dtype=np.float64)
    log_drawn_K = (order - k_K) * math.log1p(-q) + k_K * math.log(q)
    return log_sum_exp(log_binomials(order) + log_drawn_K + k_K * (k_K - 1) / (2 * z * z))


MAX_MOMENTS = 256  # above, only the bound that needs none


def fixed_size_divergence(noise_multiplier: float, rate: float, order: int) -> float:
    """A bound at a whole order α > 1, for batches with a share ``rate`` of the population, one example replaced.

    (α - 1) D_α ≤ ln(1 + Σ_{j ≥ 2} C(α, j) q^j min(4 √(χ_{2⌊j/2⌋} χ_{2⌈j/2⌉}), 2 e^((j - 1) D_j of the noise))),
    χ_j being the j-th moment of the noise's likelihood ratio less 1.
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
    """ln E[(N(1, z²)/N(0, z²) - 1)^power] for an even power, at N(0, z²)."""

    def log_distance(x_X: Floats) -> Floats:
        loss_X = (2 * x_X - 1) / (2 * z * z)
        larger_X = np.abs(loss_X)
        with np.errstate(divide="ignore"):  # the ratio is 1 where the loss is 0
            return np.asarray(np.maximum(loss_X, 0) + np.log(-np.expm1(-larger_X)))

    return log_gaussian_mean(z, power, log_distance)
