"""Shared noise for DP-SGD: the encoding of one site's clipped gradient sum, and the mean that their sum yields.

Every site adds the same amount of noise, a constant of the protocol, so no value from the server can reduce another
site's share. A site instead scales its own sum until the shares of the n_min - c honest survivors give it the noise
multiplier that its ledger was charged for. docs/design/secagg/shared-noise.md has the analysis.

Shape suffixes: D trainable values, W the words of a masked vector (D, then the weight and the number of examples).
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from fractions import Fraction

import numpy as np
import numpy.typing as npt

from ....errors import ConfigError, InvalidUpdate
from ...mechanisms.discrete import discrete_gaussian_table
from ...secrets import Secret
from ..crypto.prg import Words
from .descriptor import SessionDescriptor
from .noise import add_samples

# A share is X₀ + 256 X₁ + 256² X₂, for discrete Gaussians with σ = 1024. A single table would be too large.
_TABLE_DEVIATION, _BASE, _LEVELS = 1024, 256, 3
SHARE_DEVIATION = _TABLE_DEVIATION * _BASE ** (_LEVELS - 1)  # in steps; the true one is larger by a factor of 1 + 2⁻¹⁷
_LARGEST_SHARE = 16 * SHARE_DEVIATION  # the table ends before 16 σ


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class ClippedSum:
    """The sum of the clipped gradients of one Poisson sample. It has no noise, so it must not leave the site as it is.

    Attributes:
        sum_D: The sum, in the order of the model's trainable values.
        clip_norm: The L2 bound on each gradient.
        noise_multiplier: The noise that the ledger was charged for, divided by the clip norm.
        batch_size: The expected size of the sample. Its true size is private.
        num_examples: The size of the training set, which is treated as public.
    """

    sum_D: npt.NDArray[np.float32] = field(repr=False)
    clip_norm: float
    noise_multiplier: float
    batch_size: int
    num_examples: int


@dataclass(frozen=True, slots=True, eq=False)
class GradientMean:
    """The noisy mean of the clipped gradients of a round's sites, in units of the clip norm.

    Attributes:
        deviation: The standard deviation of its noise.
        num_examples: The total size of those sites' training sets.
    """

    mean_D: npt.NDArray[np.float64]
    deviation: float
    num_examples: int


def compute_scale(session: SessionDescriptor, noise_multiplier: float) -> float:
    """Return the quantisation steps per clip norm at which the honest survivors' noise has this multiplier.

    One example moves the rounded sum by at most the scale plus √d, because rounding moves a coordinate by up to 1/2.

    Raises:
        ConfigError: rounding would use up more than half of the sensitivity.
    """
    sensitivity = SHARE_DEVIATION * math.sqrt(session.honest_survivors) / noise_multiplier
    rounding = math.sqrt(session.num_coordinates)
    if sensitivity < 2 * rounding:
        raise ConfigError(
            f"noise_multiplier {noise_multiplier:g} is too large for shared noise on {session.num_coordinates} values",
            hint="raise privacy.target_epsilon, or train fewer values or rounds",
        )
    return sensitivity - rounding


def encode_clipped_sum(session: SessionDescriptor, clipped: ClippedSum, seed: Secret) -> Words:
    """Scale and round a site's sum, add its share of the noise, and append its weight. ``seed`` determines the noise.

    Raises:
        ConfigError: the noise multiplier is too large for the rounding, or so small that the sum could wrap around.
        InvalidUpdate: the sum is not finite.
    """
    scale = compute_scale(session, clipped.noise_multiplier)
    limit = float(session.ring.largest // session.num_sites // 2)
    if scale * clipped.num_examples + _LARGEST_SHARE > limit:
        raise ConfigError(
            f"noise_multiplier {clipped.noise_multiplier:g} is too small for shared noise: the sum could overflow",
            hint="raise privacy.noise_multiplier",
        )
    if not np.isfinite(clipped.sum_D).all():
        raise InvalidUpdate("the sum of the clipped gradients is not finite, so it was not sent")
    steps_D = np.multiply(clipped.sum_D, scale / clipped.clip_norm, dtype=np.float64)
    words_W = np.empty(session.num_words, session.ring.unsigned)
    signed_W = words_W.view(session.ring.signed)
    # The limit binds only if a task understates its size. Clamping never increases the sensitivity.
    signed_W[:-2] = np.rint(steps_D.clip(-limit, limit, out=steps_D), out=steps_D)
    signed_W[-2:] = round(scale * clipped.batch_size), clipped.num_examples
    table = discrete_gaussian_table(Fraction(_TABLE_DEVIATION**2))
    for level in range(_LEVELS):
        add_samples(words_W[:-2], table, session.sid, seed, f"shared-noise/{level}", _BASE**level)
    return words_W


def decode_gradient_mean(total_W: npt.NDArray[np.int64], num_survivors: int) -> GradientMean:
    """Divide the unmasked sum of ``num_survivors`` sites by the sum of their weights.

    Raises:
        InvalidUpdate: a site has sent an invalid weight.
    """
    weight, num_examples = map(int, total_W[-2:])
    if weight < num_survivors or num_examples < num_survivors:
        raise InvalidUpdate("the sum of the sites' weights is out of range, so a site has not followed the protocol")
    return GradientMean(total_W[:-2] / weight, SHARE_DEVIATION * math.sqrt(num_survivors) / weight, num_examples)
