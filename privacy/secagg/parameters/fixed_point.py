"""Fixed-point format of masked updates, and the choice of its word size and scale."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum

from ....errors import ConfigError
from ....plan import Plan
from ..crypto.prg import Ring

WORD_BITS = (16, 32, 64, 80, 96, 112, 128)
TRAILER_BITS = 128  # width of each value that follows the update; see FixedPoint
MAX_SCALE = 2.0**40  # quantisation steps per unit; the most that sites accept
LARGEST_WEIGHT = 2**53

# Automatic settings cover updates with these norms, whatever the sites weigh.
SMALLEST_NORM, LARGEST_NORM = 1e-3, 1024.0
TARGET_ERROR = 0.005  # rounding error relative to the update's norm


class Limit(Enum):
    """A limit that a site can hit while it encodes its update. The trailer has one flag for each, in this order."""

    CLIP_NORM = "clip_norm"
    WEIGHT = "weight"
    RANGE = "range"


@dataclass(frozen=True, slots=True, kw_only=True)
class FixedPoint:
    """Format of a masked vector: the weighted update, then a trailer with the weight, the flags and the buffers.

    Attributes:
        bits: width of the ring in which the update is summed.
        max_weight: cap on a site's weight; 1 in an unweighted session.
        num_buffers: floating buffer values in the trailer.
        clips: whether sites clip to the session's clip norm. Otherwise each clips only to the largest norm that its
            own policy allows, which must be at least the session's.

    Raises:
        ConfigError: a field is out of range.
    """

    bits: int
    max_weight: int
    num_buffers: int
    clips: bool

    def __post_init__(self) -> None:
        if not (self.bits in WORD_BITS and 1 <= self.max_weight <= LARGEST_WEIGHT and 0 <= self.num_buffers < 2**40):
            raise ConfigError(f"invalid fixed-point format: {self}")

    @property
    def ring(self) -> Ring:
        """Word type that stores the vector: 16-bit limbs above 64 bits."""
        return Ring(self.bits) if self.bits <= Ring.W64 else Ring.W16

    def count_words(self, num_coordinates: int) -> int:
        """Return the length of the vector in machine words."""
        return (num_coordinates * self.bits + (1 + len(Limit) + self.num_buffers) * TRAILER_BITS) // self.ring


def compute_site_range(bits: int, num_sites: int) -> float:
    """Return the largest magnitude, before rounding, that every site can add without overflowing the sum."""
    return (2.0 ** (bits - 1) - 1) / num_sites * (1 - 2.0**-40) - 1  # margins: float64 products, rounding up


def fit_scale(site_range: float, largest_value: float) -> float:
    """Return the largest power of two, from 1 to ``MAX_SCALE``, that keeps a value within a site's range."""
    return 2.0 ** math.floor(math.log2(min(MAX_SCALE, max(1.0, site_range / largest_value))))


def supports_fixed_point(plan: Plan) -> bool:
    """Return whether a plan's sessions can use this format.

    Distributed and central DP cannot: their guarantee needs a norm bound after rounding and does not cover the trailer.
    """
    is_noised = plan.secure.noise != "none" or plan.site_privacy is not None or plan.shares_noise
    return plan.protection == "masks" and not is_noised


def choose_fixed_point(
    plan: Plan, *, num_sites: int, num_coordinates: int, num_buffers: int, weighted: bool
) -> tuple[FixedPoint, float]:
    """Return the narrowest format that meets ``TARGET_ERROR``, and its scale.

    The ring must hold the largest weight times the largest norm in one coordinate at every site. The scale must resolve
    the smallest norm at weight 1, where the rounding error is at most √num_coordinates / 2 steps.
    Both depend on public values only.
    """
    secure = plan.secure
    max_weight = min(plan.aggregator.max_examples, LARGEST_WEIGHT) if weighted else 1
    largest = max_weight * (secure.explicit_clip_norm or LARGEST_NORM)
    smallest = SMALLEST_NORM * min(1.0, secure.explicit_clip_norm or 1.0)
    needed = min(MAX_SCALE, math.sqrt(num_coordinates) / (2 * TARGET_ERROR * smallest))
    # Without an explicit bound, 64 bits leave room above LARGEST_NORM, for example for DP-SGD noise.
    narrowest = 32 if secure.explicit_clip_norm else 64
    for bits in WORD_BITS[WORD_BITS.index(narrowest) :]:
        site_range = compute_site_range(bits, num_sites)
        scale = fit_scale(site_range, largest)
        if scale >= needed and scale * largest <= site_range:
            break
    clips = secure.explicit_clip_norm is not None
    return FixedPoint(bits=bits, max_weight=max_weight, num_buffers=num_buffers, clips=clips), scale
