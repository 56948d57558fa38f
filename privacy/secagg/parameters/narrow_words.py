"""Narrow words: masked updates of 8, 16 or 32 bits per value, scaled to ranges on which the sites agree.

The fixed-point format needs 64 bits or more because nobody knows the scale of the updates beforehand. A session that
offers narrow words first finds each tensor's range, and uses the wide format only if that fails.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import TypeAlias

from ....errors import ConfigError
from ....plan import Plan
from .fixed_point import TARGET_ERROR, FixedPoint

EXACT_BITS = 32  # the width whose rounding error is negligible
MAX_TENSORS = 8192  # a vote must fit into one message

# A tensor's range is ±2^E. A vote has one word per tensor and exponent, and the last exponent asks for wide words.
MIN_EXPONENT, WIDE_EXPONENT = -48, 47
NUM_EXPONENTS = WIDE_EXPONENT - MIN_EXPONENT + 1
VOTE_BYTES_PER_TENSOR = 4 * NUM_EXPONENTS

MIN_STEPS = 7  # fewest quantisation steps from zero to the end of a site's range
MIN_SAVED_BYTES = 1 << 17  # a smaller saving is not worth two more round trips, unless the plan asks for compression

Ranges: TypeAlias = tuple[int, ...]  # each tensor's exponent; empty if the sites use wide words


@dataclass(frozen=True, slots=True, kw_only=True)
class NarrowWords:
    """The format that a session uses once its sites have agreed on ranges.

    Attributes:
        bits: width of the ring in which the update is summed.
        tensor_sizes: the number of values in each tensor of the update.
        error_feedback: whether sites may add the rounding error of one update to the next.

    Raises:
        ConfigError: a field is out of range.
    """

    bits: int
    tensor_sizes: tuple[int, ...]
    error_feedback: bool = False

    def __post_init__(self) -> None:
        if self.bits not in (8, 16, EXACT_BITS) or not 1 <= len(self.tensor_sizes) <= MAX_TENSORS:
            raise ConfigError(f"invalid narrow words: {self.bits} bits for {len(self.tensor_sizes)} tensors")

    @property
    def vote_bytes(self) -> int:
        """Size of a site's vote on the ranges."""
        return VOTE_BYTES_PER_TENSOR * len(self.tensor_sizes)

    @property
    def update_bytes(self) -> int:
        """Size of a masked update without its trailer, padded to whole 64-bit words."""
        return -(-sum(self.tensor_sizes) * self.bits // 64) * 8

    def list_tensors(self) -> list[slice]:
        """Return each tensor's place in the update."""
        ends = accumulate(self.tensor_sizes)
        return [slice(end - size, end) for size, end in zip(self.tensor_sizes, ends, strict=True)]

    def count_steps(self, num_sites: int) -> int:
        """Return the largest magnitude that every site can add without overflowing the sum."""
        steps = int(2 ** (self.bits - 1) - 1) // num_sites
        # With a power of two, scaling is exact, so values that need no rounding get none.
        return 1 << steps.bit_length() >> 1 if self.bits == EXACT_BITS else steps

    def list_scales(self, ranges: Ranges, num_sites: int) -> list[float]:
        """Return each tensor's quantisation steps per unit."""
        return [math.ldexp(self.count_steps(num_sites), -exponent) for exponent in ranges]


def find_exponent(peak: float) -> int:
    """Return the exponent of the smallest range that holds a magnitude."""
    if not peak <= 2.0 ** (WIDE_EXPONENT - 1):
        return WIDE_EXPONENT
    mantissa, exponent = math.frexp(max(peak, 2.0**MIN_EXPONENT))
    return exponent - 1 if mantissa == 0.5 else exponent


def choose_narrow_words(
    plan: Plan, wide: FixedPoint, num_sites: int, tensor_sizes: Sequence[int]
) -> NarrowWords | None:
    """Return the narrow words to offer beside the format ``wide``, or None if they would not help."""
    if plan.protection != "masks" or not 1 <= len(tensor_sizes) <= MAX_TENSORS:
        return None
    if plan.compression is not None and plan.compressed_word_bits is not None:
        bits = plan.compressed_word_bits if 127 // num_sites >= MIN_STEPS else 16
        feedback = plan.compression.error_feedback is not False
        narrow = NarrowWords(bits=bits, tensor_sizes=tuple(tensor_sizes), error_feedback=feedback)
        return narrow if _count_saved_bytes(narrow, wide) > 0 else None
    narrow = NarrowWords(bits=EXACT_BITS, tensor_sizes=tuple(tensor_sizes))
    # In the worst case a tensor's norm is that of one value, which is just above half of the range.
    worst_error = math.sqrt(num_sites * max(tensor_sizes)) / narrow.count_steps(num_sites)
    is_useful = _count_saved_bytes(narrow, wide) >= MIN_SAVED_BYTES
    return narrow if is_useful and worst_error <= TARGET_ERROR else None


def _count_saved_bytes(narrow: NarrowWords, wide: FixedPoint) -> int:
    return sum(narrow.tensor_sizes) * wide.bits // 8 - narrow.update_bytes - narrow.vote_bytes
