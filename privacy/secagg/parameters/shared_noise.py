"""Shared noise for DP-SGD: the encoding of one site's clipped gradient sum, and the mean that their sum yields.

Every site adds the same amount of noise, a constant of the protocol, so no value from the server can reduce another
site's share. A site instead scales its own sum until the shares of the n_min - c honest survivors give it the noise
multiplier that its ledger was charged for. docs/design/secagg/noise.md has the analysis.

Shape suffixes: D values of one sum, W the words of a masked vector: the gradients, any statistics, the weight of each
of the two, and the number of examples.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import Any

import numpy as np
import numpy.typing as npt

from ....errors import ConfigError, InvalidUpdate
from ...mechanisms.discrete import discrete_gaussian_table
from ...secrets import Secret
from ..crypto.prg import Words
from .descriptor import SHARED_NOISE_TRAILER, SessionDescriptor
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
        statistics: With ``privacy.tune = "auto"``, the sum of the examples' statistics over another sample.
    """

    sum_D: npt.NDArray[np.floating[Any]] = field(repr=False)
    clip_norm: float
    noise_multiplier: float
    batch_size: float
    num_examples: int
    statistics: ClippedSum | None = None

    @property
    def parts(self) -> tuple[ClippedSum, ...]:
        """The sums that are scaled separately, in the order of the masked vector."""
        return (self,) if self.statistics is None else (self, self.statistics)

    @property
    def num_values(self) -> int:
        """The total length of the parts."""
        return sum(len(part.sum_D) for part in self.parts)


@dataclass(frozen=True, slots=True, eq=False)
class GradientMean:
    """The noisy mean of the clipped gradients of a round's sites, in units of the clip norm.

    Attributes:
        deviation: The standard deviation of its noise.
        num_examples: The total size of those sites' training sets.
        statistics: The noisy mean of the examples' statistics, if the sites sent any.
    """

    mean_D: npt.NDArray[np.float64]
    deviation: float
    num_examples: int
    statistics: GradientMean | None = None


def compute_scale(session: SessionDescriptor, clipped: ClippedSum) -> float:
    """Return the quantisation steps per clip norm at which the honest survivors' noise has the sum's multiplier.

    One example moves the rounded sum by at most the scale plus √d, because rounding moves a coordinate by up to 1/2.

    Raises:
        ConfigError: rounding would use up more than half of the sensitivity, or the sum could wrap around.
    """
    multiplier, size = clipped.noise_multiplier, len(clipped.sum_D)
    sensitivity, rounding = SHARE_DEVIATION * math.sqrt(session.honest_survivors) / multiplier, math.sqrt(size)
    if sensitivity < 2 * rounding:
        raise ConfigError(
            f"noise_multiplier {multiplier:g} is too large for shared noise on {size} values",
            hint="raise privacy.target_epsilon, or train fewer values or rounds",
        )
    if sensitivity * clipped.num_examples + _LARGEST_SHARE > _find_limit(session):
        raise ConfigError(
            f"noise_multiplier {multiplier:g} is too small for shared noise: the sum could overflow",
            hint="raise privacy.noise_multiplier",
        )
    return float(sensitivity - rounding)


def encode_clipped_sum(session: SessionDescriptor, clipped: ClippedSum, seed: Secret) -> Words:
    """Scale and round a site's sum, add its share of the noise, and append its weight. ``seed`` determines the noise.

    Raises:
        ConfigError: see ``compute_scale``.
        InvalidUpdate: the sum is not finite.
    """
    words_W, limit, start = np.zeros(session.num_words, session.ring.unsigned), _find_limit(session), 0
    values_D, trailer = np.split(words_W.view(session.ring.signed), [session.num_coordinates])
    for index, part in enumerate(clipped.parts):
        if not np.isfinite(part.sum_D).all():
            raise InvalidUpdate("the sum of the clipped gradients is not finite, so it was not sent")
        scale = compute_scale(session, part)
        steps_D = np.multiply(part.sum_D, scale / part.clip_norm, dtype=np.float64)
        # The limit binds only if a task understates its size. Clamping never increases the sensitivity.
        values_D[start : start + len(steps_D)] = np.rint(steps_D.clip(-limit, limit, out=steps_D), out=steps_D)
        trailer[index], start = round(scale * part.batch_size), start + len(steps_D)
    trailer[-1] = clipped.num_examples
    table = discrete_gaussian_table(Fraction(_TABLE_DEVIATION**2))
    for level in range(_LEVELS):
        add_samples(words_W[: len(values_D)], table, session.sid, seed, f"shared-noise/{level}", _BASE**level)
    return words_W


def decode_gradient_mean(total_W: npt.NDArray[np.int64], num_survivors: int, num_trainable: int) -> GradientMean:
    """Divide the unmasked sum of ``num_survivors`` sites by the sum of their weights.

    Raises:
        InvalidUpdate: a site has sent an invalid weight.
    """
    gradients_D, statistics_D, trailer = np.split(total_W, [num_trainable, len(total_W) - SHARED_NOISE_TRAILER])
    gradient_weight, statistics_weight, num_examples = map(int, trailer)

    def divide(sum_D: npt.NDArray[np.int64], weight: int) -> GradientMean:
        if min(weight, num_examples) < num_survivors:
            raise InvalidUpdate("the sum of the sites' weights is out of range, so a site has broken the protocol")
        return GradientMean(sum_D / weight, SHARE_DEVIATION * math.sqrt(num_survivors) / weight, num_examples)

    statistics = divide(statistics_D, statistics_weight) if len(statistics_D) else None
    return replace(divide(gradients_D, gradient_weight), statistics=statistics)


def _find_limit(session: SessionDescriptor) -> float:
    """Return the largest magnitude that one site may add to a word, with a margin for floating-point error."""
    return float(session.ring.largest // session.num_sites // 2)
