"""Random padding that protects low-dimensional updates whose inner products the server learns.

Exact integer inner products reveal more than norms and distances: they give the norm of every integer combination of
the updates. With fewer coordinates than sites, lattice reduction (Lenstra, Lenstra and Lovász 1982) finds the unit
vectors among those combinations. That recovers every update up to the order and signs of its coordinates, which the sum
resolves. Padding perturbs ⟨x, y⟩ by about 5√(|x| |y|), the equivalent of several quantisation steps per coordinate,
which hides the integer structure.

Shape suffixes: D integers ("words") of a quantised update x.
"""

from __future__ import annotations

from collections.abc import Callable
from math import isqrt

import numpy as np

from .prg import Ring, Words

PADDING_VALUES = 256  # four per site in the largest session; updates with this many values need no padding


def count_padding(num_coordinates: int) -> int:
    """Return the number of padding values for an update of this length."""
    return PADDING_VALUES if num_coordinates < PADDING_VALUES else 0


def padded_norm_bound(bound: int, num_coordinates: int) -> int:
    """Return the norm bound after padding, given the bound B before: B² + 256 (√B + 1)² < (B + 256)²."""
    return bound + count_padding(num_coordinates)


def append_padding(words_D: Words, ring: Ring, draw: Callable[[int], bytes]) -> Words:
    """Append values uniform within ±√|x|, using the private randomness ``draw``.

    The padding is no larger than necessary, because it also perturbs the distances between updates.
    """
    values_D = words_D.view(ring.signed).astype(np.int64)
    radius = isqrt(isqrt(int(values_D @ values_D))) + 1
    drawn = np.frombuffer(draw(4 * PADDING_VALUES), "<u4").astype(np.int64)
    return np.concatenate((words_D, (drawn % (2 * radius + 1) - radius).astype(ring.unsigned)))
