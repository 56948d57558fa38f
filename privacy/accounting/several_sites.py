"""Privacy loss of a person who has records at several sites. docs/design/secagg/noise.md has the derivation."""

from __future__ import annotations

import math
from collections.abc import Collection

from ..guarantee import Guarantee

MAX_DELTA_FACTOR = 100  # a bound whose δ has grown further is of little use, however small its ε


def bound_several_sites(guarantees: Collection[Guarantee], num_sites: int) -> tuple[float, float]:
    """Return an (ε, δ) for blanking one training unit at each of any ``num_sites`` sites.

    It needs only the sites' own guarantees, and holds for any sampling rates and weights, also with shared noise.
    """
    delta, largest = max(one.delta for one in guarantees), max(one.training_epsilon for one in guarantees)
    # Each site's own share of the noise is independent of the others, so these guarantees compose.
    composed = sum(sorted((one.unconditional_epsilon for one in guarantees), reverse=True)[:num_sites])
    if num_sites * largest >= composed or (num_sites - 1) * largest > math.log(MAX_DELTA_FACTOR):
        return composed, num_sites * delta
    # Group privacy blanks the person at one site after another.
    return num_sites * largest, delta * sum(math.exp(index * largest) for index in range(num_sites))
