"""Bounds on membership inference and on the ε of a replaced record, given an (ε, δ) guarantee.

``is_gaussian`` means that all releases are Gaussian mechanisms, with or without Poisson sampling. The bounds for that
case are derived in docs/design/privacy-accounting.md. The others hold for every mechanism.
"""

from __future__ import annotations

import math
from statistics import NormalDist

from .pld import gaussian_delta, gaussian_shift


def bound_true_positive_rate(epsilon: float, delta: float, false_positive_rate: float, *, is_gaussian: bool) -> float:
    """Return an upper bound on the probability that a membership test detects a member."""
    if is_gaussian:
        shift = gaussian_shift(epsilon, delta)
        threshold = -NormalDist().inv_cdf(false_positive_rate)
        if threshold <= epsilon / shift + shift / 2:  # beyond this point, sampling can favour the attacker
            return NormalDist().cdf(shift - threshold)
    return min(1.0, math.exp(epsilon) * false_positive_rate + delta)


def bound_replacement(epsilon: float, delta: float, *, is_gaussian: bool) -> tuple[float, float]:
    """Return an (ε, δ) guarantee for replacing one privacy unit with any other."""
    if not is_gaussian:
        return 2 * epsilon, min(1.0, (1 + math.exp(epsilon)) * delta)
    shift = gaussian_shift(epsilon, delta)
    replaced = 2 * epsilon + shift**2
    return replaced, gaussian_delta(replaced, 2 * shift)
