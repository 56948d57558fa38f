"""Inverse-CDF sampling of Skellam and discrete Gaussian noise from uniform 64-bit words.

Probabilities are computed with 60 decimal digits and stored as 128-bit thresholds, so every P(X <= k) is accurate to
2^-127. A sample needs a second word only if the first equals the upper half of a threshold. With 64-bit thresholds,
10^6 samples over 10^5 values could be off by 10^-9 in total variation per site and release, too close to a typical δ.

Shape suffixes: B values drawn at once, T thresholds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal, localcontext
from fractions import Fraction
from functools import lru_cache
from itertools import accumulate, islice

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError

MIN_DEVIATION, MAX_DEVIATION = 0.125, 2.0**16  # standard deviations that a table supports
_DIGITS = 60
_TAIL_BITS = 160  # the truncated tail has a probability below 2^-160
_UNIT_BITS = 128

Words = npt.NDArray[np.uint64]


@dataclass(frozen=True, slots=True, eq=False)
class InverseTable:
    """Inverse CDF as T thresholds. A sample is -T/2 plus the number of thresholds <= a uniform 128-bit integer.

    Attributes:
        high_T, low_T: Upper and lower halves of the ascending thresholds, which satisfy t_i + t_(T-1-i) = 2^128.
    """

    high_T: Words
    low_T: Words

    @property
    def largest(self) -> int:
        """Largest magnitude of a sample."""
        return len(self.high_T) // 2

    def values(self, words_B: Words, tie_words: Callable[[int], Words]) -> npt.NDArray[np.int64]:
        """Convert each uniform word to one sample.

        Args:
            words_B: Upper halves of the uniform 128-bit integers.
            tie_words: Returns the given number of uniform words, used in order as lower halves to break ties.
        """
        index_B = np.searchsorted(self.high_T, words_B, side="right")
        tied = np.flatnonzero(self.high_T[index_B - 1] == words_B)
        for position, low in zip(tied, tie_words(len(tied)), strict=True):
            first = np.searchsorted(self.high_T, words_B[position], side="left")
            equal = self.low_T[first : index_B[position]]
            index_B[position] = first + np.searchsorted(equal, low, side="right")
        return np.asarray(index_B - self.largest, np.int64)


@lru_cache(maxsize=4)
def skellam_table(variance: Fraction) -> InverseTable:
    """Build the table for P(k) = e^-v I_|k|(v), the difference of two Poisson variables with mean v/2.

    Raises:
        ConfigError: the standard deviation is below 1/8 or above 2^16.
    """
    return _build_table(_skellam_weights, variance)


@lru_cache(maxsize=4)
def discrete_gaussian_table(variance: Fraction) -> InverseTable:
    """Build the table for P(k) ∝ exp(-k² / 2v) (Canonne et al. 2020). Raises as ``skellam_table`` does."""
    return _build_table(_gaussian_weights, variance)


def _build_table(weights: Callable[[Decimal, int], Iterator[Decimal]], variance: Fraction) -> InverseTable:
    if not MIN_DEVIATION**2 <= variance <= MAX_DEVIATION**2:
        raise ConfigError(
            f"the per-site noise has variance {float(variance):.6g}, expected a standard deviation of "
            f"{MIN_DEVIATION} to {MAX_DEVIATION:.0f} quantisation steps",
            hint="lower the quantisation scale if the variance is too large, and raise it if it is too small",
        )
    farthest, below = _find_tail_cutoff(float(variance)), bytearray()

    def sum_tails() -> Iterator[Decimal]:
        """Yield the tail sums of the weights, from the largest k down to 0."""
        return accumulate(weights(Decimal(variance.numerator) / variance.denominator, farthest))

    # The sums are computed twice, because a million of them would take hundreds of megabytes as Python objects.
    with localcontext(prec=_DIGITS):
        from_one, from_zero = deque(sum_tails(), maxlen=2)
        to_units = 2**_UNIT_BITS / (from_zero + from_one)
        for tail in islice(sum_tails(), farthest):
            if (units := int(tail * to_units)) > 0:  # P(X <= -k)
                below += units.to_bytes(16, "little")
    low, high = np.frombuffer(below, "<u8").reshape(-1, 2).T
    # The upper thresholds are 2^128 minus the lower ones: their two's complement, with a carry into the high word.
    return InverseTable(np.concatenate([high, (~high + (low == 0))[::-1]]), np.concatenate([low, -low[::-1]]))


def _find_tail_cutoff(variance: float) -> int:
    """Return a k with P(X >= k) < 2^-160, from the Chernoff bound for Skellam, which has the heavier tail."""

    def exponent(k: int) -> float:
        return k * math.asinh(k / variance) - k * k / (math.hypot(k, variance) + variance)

    k = math.ceil(math.sqrt(2 * _TAIL_BITS * math.log(2) * variance)) + 1
    while exponent(k) < _TAIL_BITS * math.log(2):
        k += 1 + k // 64
    return k


def _skellam_weights(variance: Decimal, farthest: int) -> Iterator[Decimal]:
    """Yield weights proportional to I_k(v) for k down to 0, by Miller's recurrence I_(k-1) = I_(k+1) + 2k/v I_k.

    All terms are positive, so rounding errors do not grow. The inexact start adds at most about P(farthest) to a P(k).
    """
    before, weight = Decimal(0), Decimal(1)
    twice = 2 / variance
    for k in range(farthest, 0, -1):
        yield weight
        before, weight = weight, before + k * twice * weight
    yield weight


def _gaussian_weights(variance: Decimal, farthest: int) -> Iterator[Decimal]:
    """Yield exp((f² - k²) / 2v) for k from f = ``farthest`` down to 0, using the ratio exp((2k - 1) / 2v)."""
    weight, ratio, step = Decimal(1), ((2 * farthest - 1) / (2 * variance)).exp(), (-1 / variance).exp()
    for _ in range(farthest):
        yield weight
        weight *= ratio
        ratio *= step
    yield weight
