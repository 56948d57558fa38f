"""Adaptive clipping: the clip norm tracks a private quantile of the norms (Andrew et al. 2021).

It applies to per-example gradients and to site updates, and costs slightly more noise on their sum.
"""

from __future__ import annotations

import math

from ...errors import ConfigError
from ...plan import MAX_CLIP_NORM, MIN_CLIP_NORM

COUNT_NOISE = 1 / 20  # noise σ_b on the count of unclipped contributions, relative to all expected (section 3)


def sum_multiplier(noise_multiplier: float, expected: float) -> float:
    """Return the sum's noise multiplier z_Δ, such that sum and count together cost ``noise_multiplier`` z.

    z_Δ = (z⁻² − (2σ_b)⁻²)^(−1/2) (theorem 1).

    Raises:
        ConfigError: The ``expected`` number of contributions is so small that the count alone costs more than z.
    """
    count_multiplier = 2 * count_deviation(expected)
    if count_multiplier <= noise_multiplier:
        raise ConfigError(
            f"adaptive clipping with noise_multiplier {noise_multiplier:g} needs more than "
            f"{noise_multiplier / (2 * COUNT_NOISE):g} examples or sites per step, got {expected:g}",
            hint="raise training.batch_size (cohort.count under central DP), or use fixed clipping",
        )
    return 1 / math.sqrt(noise_multiplier**-2 - count_multiplier**-2)


def count_deviation(expected: float) -> float:
    """Return σ_b, the standard deviation of the noise on the count of unclipped contributions."""
    return COUNT_NOISE * expected


def adapt_clip_norm(clip_norm: float, within: float, quantile: float, learning_rate: float) -> float:
    """Return the next clip norm, given the noisy fraction ``within`` of unclipped contributions (equation 2).

    The norm grows if that fraction is below ``quantile`` and shrinks if above, within the range that plans allow.
    """
    log_norm = math.log(clip_norm) - learning_rate * (within - quantile)
    return math.exp(min(max(log_norm, math.log(MIN_CLIP_NORM)), math.log(MAX_CLIP_NORM)))
