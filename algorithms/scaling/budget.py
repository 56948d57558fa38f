"""The noise with which a site releases the histograms of its columns."""

from __future__ import annotations

import math

from ...privacy.events import PoissonSampledGaussian

MAX_UNITS = 8192  # the expected sample of a larger site
LEAST_SHARE, MOST_SHARE = 0.01, 0.2  # of the run's Gaussian budget
NOISE_WITHOUT_DP = 0.61  # the noise multiplier of one release with ε ≤ 8 at δ = 1e-5
_ENOUGH_PRECISION, _LEAST_PRECISION = 0.01, 0.1  # the noise in a bin, relative to a whole column

# Without a ``Standardize`` layer, the number of columns is unknown at submission, and most studies need no scale.
USUAL_COLUMNS, MOST_AUTOMATIC_SHARE = 32, 0.05


def plan_histograms(
    num_units: int, num_columns: int, whole_noise: float | None, most_share: float = MOST_SHARE
) -> PoissonSampledGaussian:
    """Return the release of a site's histograms. Small sites and wide tables need more of the budget.

    Args:
        whole_noise: The noise multiplier of one release that costs the run's whole ε, or None without DP-SGD. Even then
            there is noise, because exact histograms would show single values.
    """
    num_sampled = min(num_units, MAX_UNITS)
    multiplier = NOISE_WITHOUT_DP
    if whole_noise is not None:
        wanted = _ENOUGH_PRECISION * num_sampled / math.sqrt(num_columns)
        multiplier = min(max(wanted, whole_noise / math.sqrt(most_share)), whole_noise / math.sqrt(LEAST_SHARE))
    return PoissonSampledGaussian(noise_multiplier=multiplier, sampling_probability=num_sampled / num_units, steps=1)


def hides_columns(event: PoissonSampledGaussian, num_units: int, num_columns: int) -> bool:
    """Return whether a few sites with this much noise may fail to find their columns."""
    return event.noise_multiplier * math.sqrt(num_columns) > _LEAST_PRECISION * event.sampling_probability * num_units
