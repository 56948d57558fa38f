"""Release a model's gain over the best constant prediction, under a loss of unknown form and scale.

The candidate constants follow from noisy releases alone. One unit moves each candidate's sum of clipped gains by at
most 1, and therefore also the smallest of these sums. Shape suffixes: N examples, O outputs, C candidates, B bins.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from ..metrics.gain import Gain
from ..metrics.ranks import Floats
from ..metrics.regression import MAGNITUDES_B, count_filled_bins
from .evaluation_regression import NUM_BISECTIONS, NoisySums, bin_magnitudes, find_median

MAX_OUTPUTS = 16
# Shares of 1 / noise_multiplier², which adds up when Gaussian mechanisms are composed.
_SIZE_SHARE, _CENTRE_SHARE, _SCALE_SHARE, _GAIN_SHARE = 0.05, 0.5, 0.2, 0.25
_MIN_VOTES = 4.5  # noise standard deviations; one wrong vote gives a poor constant, which any model would beat
_SHIFTS = np.outer([-1, 1], 2.0 ** np.arange(-10, 15)).ravel()
_MIN_CLIP, _RELATIVE_NOISE = 2.0, 0.5  # the bound grows until the noise is this share of the sampling error


@dataclass(frozen=True, slots=True)
class ExampleLosses:
    """A model on the held-out examples, of which none affects the values of another.

    Attributes:
        weights_N: They add up to at most 1 for each privacy unit.
        outputs: Each example's outputs, or none if it has failed.
        compute_gains: Maps constants [C, O] to each example's loss under them minus that under the model, [N, C].
    """

    weights_N: Floats
    outputs: Sequence[Floats]
    compute_gains: Callable[[Floats], Floats]


def release_gain(losses: ExampleLosses, count: int, noise_multiplier: float) -> Gain | None:
    """Return the gain unless the noise is too large, at the cost of one Gaussian mechanism.

    ``count`` is the noisy number of units, from an earlier release.
    """
    sizes_N = np.array([len(one) for one in losses.outputs], np.int64)
    votes = NoisySums(losses.weights_N, noise_multiplier).release(
        1.0 * (sizes_N[:, None] == np.arange(MAX_OUTPUTS + 1)), _SIZE_SHARE
    )
    size = int(votes.argmax())
    vote_noise = noise_multiplier * math.sqrt(NUM_BISECTIONS * size / _CENTRE_SHARE)
    if not size or votes[size] < max(count / 2, _MIN_VOTES * vote_noise):
        return None
    sums = NoisySums(losses.weights_N * (sizes_N == size), noise_multiplier)
    outputs_NO = np.nan_to_num([one if len(one) == size else np.zeros(size) for one in losses.outputs])
    columns = outputs_NO.reshape(-1, size).T
    centre_O = np.array([find_median(sums, column_N, _CENTRE_SHARE / size) for column_N in columns])
    directions = np.unique(np.vstack([np.eye(size), np.ones(size)]), axis=0)
    shifts_CO = np.vstack([np.zeros(size), *np.multiply.outer(_SHIFTS, directions)])
    gains_NC = np.nan_to_num(losses.compute_gains(centre_O + shifts_CO)).clip(-MAGNITUDES_B[-1], MAGNITUDES_B[-1])
    magnitudes_B = sums.release(bin_magnitudes(np.abs(gains_NC[:, 0])), _SCALE_SHARE)
    end = count_filled_bins(magnitudes_B, noise_multiplier / math.sqrt(_SCALE_SHARE))
    scale = math.sqrt(magnitudes_B[:end].clip(min=0) @ MAGNITUDES_B[:end] ** 2 / count)
    if scale < MAGNITUDES_B[8]:  # the loss does not depend on the outputs, as without labels
        return None
    noise = noise_multiplier / math.sqrt(_GAIN_SHARE)
    bound = scale * max(_MIN_CLIP, _RELATIVE_NOISE * math.sqrt(count) / noise)
    scaled_NC = (gains_NC / bound).clip(-1, 1)
    best = (sums.weights_N @ scaled_NC).argmin()  # only its sum is released
    total = sums.release(scaled_NC[:, [best]], _GAIN_SHARE)[0]
    return Gain(bound * total / count, math.hypot(scale, bound * noise / math.sqrt(count)))
