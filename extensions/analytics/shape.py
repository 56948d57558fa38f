"""The size and the sensitivity of the integers ("counters") that a query sums."""

from __future__ import annotations

from dataclasses import dataclass

MAX_COUNTERS = 1 << 17  # 1 MiB of 64-bit counters, the limit of one message
MAX_STEPS = 1 << 50  # limit on a site's counter: exact in float64, and a sum over 2^13 sites fits in 64 bits


@dataclass(frozen=True, slots=True)
class Shape:
    """Size of a counter vector and its sensitivity to one record.

    Attributes:
        num_counters: Length of the vector.
        largest: L∞ sensitivity.
        l1: L1 sensitivity.
        l2: L2 sensitivity.
    """

    num_counters: int
    largest: int
    l1: float
    l2: float
