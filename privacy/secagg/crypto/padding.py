"""Random values behind a short update of which the server learns inner products with others.

Exact products of whole numbers say more than how long updates are and how far apart. Where there are fewer values than
sites, any combination of updates with whole factors is known by its length, and short ones can be computed (Lenstra,
Lenstra and Lovász 1982): in the end the unit vectors, and so every update, but for the order and the signs of its
values, which the sum tells. With blinds a product is off by about five times √(|x| |y|), each value by several steps as
far as products go, and that they are whole numbers says nothing any more.

Shape suffixes: D words.
"""

from __future__ import annotations

from collections.abc import Callable
from math import isqrt

import numpy as np

from .prg import Ring, Words

PADDING_VALUES = 256  # four for each of the most sites that share; an update of as many values needs none


def count_padding(num_coordinates: int) -> int:
    """How many follow an update of so many values."""
    return PADDING_VALUES if num_coordinates < PADDING_VALUES else 0


def padded_norm_bound(bound: int, num_coordinates: int) -> int:
    """The greatest norm of an update with its blinds, if it is B without: B² + 256 (√B + 1)² is below (B + 256)²."""
    return bound + count_padding(num_coordinates)


def append_padding(words_D: Words, ring: Ring, draw: Callable[[int], bytes]) -> Words:
    """An update's words and its blinds, each uniform within ±√|x|: as small as will do, for distances hold them too.

    Args:
        draw: private random bytes.
    """
    values_D = words_D.view(ring.signed).astype(np.int64)
    reach = isqrt(isqrt(int(values_D @ values_D))) + 1
    drawn = np.frombuffer(draw(4 * PADDING_VALUES), "<u4").astype(np.int64)
    return np.concatenate((words_D, (drawn % (2 * reach + 1) - reach).astype(ring.unsigned)))
