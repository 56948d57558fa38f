"""Settings that keep the risks or the mean of a private model with one output true."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from .network import Floats
from .preprocessing import Numeric
from .statistics import Statistics

CLIP_PER_SKEWNESS, MAX_SKEW_FACTOR = 1.5, 4.0
NETWORK_CLIP_FACTOR = 1.2  # a network's gradients grow while it trains
RISK_NETWORK_RATE = 0.055  # with longer steps, a network fits the noise in its labels
RARE_VARIANCE = 0.055  # of a label; a rarer outcome has smaller gradients, and needs longer steps
PRIOR_VARIANCE, NETWORK_PRIOR_VARIANCE = 2.5, 5.0  # of the output, which all coefficients share
MAX_WEIGHT_DECAY = 0.2
HIDDEN_SCALE = 0.1
LONG_ROW = 1.3  # relative to the root mean square of the rows' norms


def choose_clip_factor(statistics: Statistics, *, is_network: bool) -> float:
    """Return the factor for the clip norm. Clipping does not move the mean of symmetric errors."""
    factor = min(max(1.0, CLIP_PER_SKEWNESS * abs(statistics.target_skewness)), MAX_SKEW_FACTOR)
    return factor * NETWORK_CLIP_FACTOR if is_network else factor


def bound_logistic_gradient(statistics: Statistics) -> float:
    """Return the norm of a long row. A larger clip norm only adds noise, and many categories make no row longer."""
    variances = (
        1.0 if isinstance(one, Numeric) else sum(share * (1 - share) for share in one.shares.values())
        for one in statistics.preprocessing.features
    )
    return LONG_ROW * math.sqrt(1 + sum(variances))


def choose_max_rate(statistics: Statistics) -> float:
    """Return the bound on the learning rate of a network with two classes."""
    return RISK_NETWORK_RATE * math.sqrt(max(1.0, RARE_VARIANCE / _compute_target_variance(statistics)))


def choose_weight_decay(statistics: Statistics, num_rows: float, noise: float, *, is_network: bool) -> float:
    """Return the weight decay of a Gaussian prior, without which noise makes the predictions too extreme.

    Args:
        noise: The standard deviation in the sum of the rows' gradients, averaged over the run.
    """
    prior_variance = NETWORK_PRIOR_VARIANCE if is_network else PRIOR_VARIANCE
    information = num_rows * _compute_target_variance(statistics)  # about one coefficient
    precision = (statistics.preprocessing.num_inputs + 1) / prior_variance
    return min(precision * (1 + noise**2 / information) / num_rows, MAX_WEIGHT_DECAY)


def shrink_random_features(layers: Sequence[Floats]) -> None:
    """Change new layers in place, so that the first one learns features instead of keeping its random ones."""
    if len(layers) == 1:
        return
    layers[0][:] *= HIDDEN_SCALE
    width = len(layers[-1]) - 1
    layers[-1][:-1, 0] = np.resize([1.0, -1.0], width) / math.sqrt(width)


def _compute_target_variance(statistics: Statistics) -> float:
    """Return the variance of a label, or 1 for a standardised number."""
    total = sum(statistics.class_counts)
    return math.prod(count / total for count in statistics.class_counts)
