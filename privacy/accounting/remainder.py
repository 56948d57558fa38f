"""Estimate what is left of a privacy budget. Since ε does not add up under composition, it cannot be subtracted."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ..events import Event, Gaussian
from .accountant import Accountant, epsilon
from .pld import gaussian_epsilon, gaussian_shift

MIN_EPSILON = 0.25  # a smaller remainder of a budget is not offered, since its results would be noise
_MARGIN = 0.97  # of a suggested ε, because subsampled steps do not compose exactly like one Gaussian release


def as_gaussian(target: float, delta: float, releases: int = 1) -> Gaussian:
    """Return Gaussian releases that each have the ε ``target``."""
    return Gaussian(noise_multiplier=1 / gaussian_shift(target, delta), releases=releases)


def estimate_difference(total: float, spent: float, delta: float, count: int = 1) -> float:
    """Return the ε of each of ``count`` releases that raise ``spent`` to ``total``, if all are Gaussian mechanisms."""
    if spent >= total or math.isinf(total):
        return 0.0 if spent >= total else total
    shift_squared = gaussian_shift(total, delta) ** 2 - gaussian_shift(spent, delta) ** 2
    return gaussian_epsilon(math.sqrt(shift_squared / count), delta) if shift_squared > 0 else 0.0


def find_remainder(
    before: Sequence[Event], budget: float, delta: float, count: int = 1, accountant: Accountant = "pld"
) -> float:
    """Return about the largest ε of which ``count`` further releases fit the budget, or 0 below ``MIN_EPSILON``.

    The estimate treats the earlier events as one Gaussian release, and is lowered until the accountant confirms it.
    """
    if not before and count == 1:
        return budget
    estimate = estimate_difference(budget, epsilon(before, delta, accountant), delta, count)
    while (offered := math.floor(10 * _MARGIN * estimate) / 10) >= MIN_EPSILON:
        if epsilon((*before, as_gaussian(offered, delta, count)), delta, accountant) <= budget:
            return offered
        estimate *= 0.9
    return 0.0
