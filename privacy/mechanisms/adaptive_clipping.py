"""A clip norm that follows the norms it bounds, at the price of a little more noise (Andrew et al. 2021).

What is summed are clipped gradients of examples, or clipped updates of sites.
"""

from __future__ import annotations

import math

from ...errors import ConfigError
from ...plan import MAX_CLIP_NORM, MIN_CLIP_NORM

COUNT_NOISE = 1 / 20  # of how many are expected in a sum: the standard deviation of a count's noise (section 3)


def sum_multiplier(noise_multiplier: float, expected: float) -> float:
    """z_Δ, the noise on the sum that with a count noised by σ_b makes one release of ``noise_multiplier`` (theorem 1).

    z_Δ = (z⁻² − (2σ_b)⁻²)^(−1/2), where σ_b is a twentieth of how many are expected in the sum.

    Raises:
        ConfigError: the count's noise alone costs more than that.
    """
    count_multiplier = 2 * count_deviation(expected)
    if count_multiplier <= noise_multiplier:
        raise ConfigError(
            f"adaptive clipping with noise_multiplier {noise_multiplier:g} needs sums of more than "
            f"{noise_multiplier / (2 * COUNT_NOISE):g}, this one is of {expected:g}",
            hint="raise training.batch_size, or for sites cohort.count; or take a bound that stays",
        )
    return 1 / math.sqrt(noise_multiplier**-2 - count_multiplier**-2)


def count_deviation(expected: float) -> float:
    """σ_b, the standard deviation of a count's noise where a sum is of ``expected`` on average."""
    return COUNT_NOISE * expected


def adapt_clip_norm(clip_norm: float, within: float, quantile: float, learning_rate: float) -> float:
    """The next clip norm, where a noised fraction ``within`` of the norms was no longer than this one (eq. 2).

    It rises while fewer than ``quantile`` are within it, and falls while more are, but never past what a plan may say.
    """
    moved = math.log(clip_norm) - learning_rate * (within - quantile)
    return math.exp(min(max(moved, math.log(MIN_CLIP_NORM)), math.log(MAX_CLIP_NORM)))
