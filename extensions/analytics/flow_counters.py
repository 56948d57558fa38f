"""The counters of the record flow, which follow those of an analysis's first sum.

A person adds to exactly one of the counts of people. The flags describe a site's options and headers, on which no
record has an effect, so they are scaled far above the noise. The remaining counts are sent only without noise.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np

from .answer import Integers
from .shape import Shape

Key = str | tuple[str, str | int] | tuple[str, str, int]

PEOPLE = ("filtered", "outside", "undecided", "missing", "used")
UNIT_BITS = 16
_EXACT = ("rows", "filtered_rows", "undefined", "one_outcome_sites", "sparse_sites", "empty_sites")
_SHARE = 1 / 4  # of the analysis's L2 sensitivity, whose noise then grows by 3%
_FLAG_DEVIATIONS = 100  # the sum of many sites has several times the nominal noise


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowCounters:
    """The order and the weights of one analysis's flow counters.

    Attributes:
        shape: The shape of the analysis's own counters.
        noise_multiplier: The noise's σ in multiples of ``shape.l2``, or 0.
        numbers: The numeric columns, whose unit a site may assume.
        unitless: The columns of this and later analyses for which the sites' own units are compared.
        earlier: The earlier analyses with whose subgroups this one's is compared.
        only_units: Whether there are only the flags of ``unitless``, which add no sensitivity.
    """

    shape: Shape
    noise_multiplier: float
    numbers: tuple[str, ...]
    unitless: tuple[str, ...]
    earlier: tuple[int, ...]
    only_units: bool = False

    @property
    def person_weight(self) -> int:
        """The amount that a person adds to their count."""
        if self.only_units:
            return 0
        if not self.noise_multiplier:
            return 1
        return max(1, int(_SHARE * self.shape.l2))

    @property
    def flag_weight(self) -> int:
        """The amount that a site adds to a flag."""
        if not self.noise_multiplier:
            return 1
        return math.ceil(_FLAG_DEVIATIONS * self.noise_multiplier * self.shape.l2)

    def extend_shape(self) -> Shape:
        """Return the size and the sensitivity of the analysis's counters together with these."""
        own, weight = self.shape, self.person_weight
        size = own.num_counters + len(self._list_weights())
        return Shape(size, max(own.largest, weight), own.l1 + weight, math.hypot(own.l2, weight))

    def encode(self, counts: Mapping[Key, int]) -> Integers:
        """Return a site's counters. Counts that have no counter stay at the site."""
        return np.array([weight * counts.get(key, 0) for key, weight in self._list_weights().items()], np.int64)

    def decode(self, counters_K: Integers) -> dict[Key, int]:
        """Return the counts in the sum of the sites' counters."""
        pairs = zip(self._list_weights().items(), counters_K.tolist(), strict=True)
        return {key: round(counter / weight) for (key, weight), counter in pairs}

    def _list_weights(self) -> dict[Key, int]:
        units = [key for name in self.unitless for key in flag_unit(name, "")]
        if self.only_units:
            return dict.fromkeys(units, self.flag_weight)
        flags: list[Key] = ["filtering_sites", "assuming_sites", *(("assumed", name) for name in self.numbers)]
        if self.noise_multiplier:
            flags.append("unchecked_sites")
        flags += units
        weights: dict[Key, int] = dict.fromkeys(PEOPLE, self.person_weight)
        weights.update(dict.fromkeys(flags, self.flag_weight))
        if not self.noise_multiplier:
            weights.update(dict.fromkeys(_EXACT, 1))
            weights.update({("differing", index): 1 for index in self.earlier})
        return weights


def flag_unit(name: str, unit: str) -> dict[Key, int]:
    """Return the flags of a site that states a column's unit: a 1, and the bits of the unit's hash."""
    digest = int.from_bytes(hashlib.sha256(unit.encode()).digest())
    bits: dict[Key, int] = {("unit", name, bit): (digest >> bit) & 1 for bit in range(UNIT_BITS)}
    return {("stated", name): 1, **bits}


def have_same_unit(name: str, counts: Mapping[Key, int]) -> bool:
    """Return whether all sites that state a column's unit state the same."""
    return all(counts["unit", name, bit] in (0, counts["stated", name]) for bit in range(UNIT_BITS))
