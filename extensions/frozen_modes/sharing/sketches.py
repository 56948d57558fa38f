"""Linear sketches: a random projection J of an update to 2,048 integers, drawn after the update is committed.

J stacks eight count sketches (Charikar, Chen and Farach-Colton 2002) of 256 buckets each. Every coordinate is added,
with a random sign, to one bucket of each. ⟨Jx, Jy⟩ / 8 estimates ⟨x, y⟩, and a squared distance has a relative error of
about 3% (√(2 / 2048)). By linearity, the sketch of the selected updates' sum must equal the sum of their sketches up to
rounding, which detects a sketch that does not belong to its update.

The uploads are fixed before J is known, so J nearly preserves the norm of whatever the selected attackers add to the
sum, with a union bound over the possible selections. They thus achieve only what plain updates at the scored distances
would. Without a norm proof, a sketch that wraps around modulo p passes against each honest one with probability 2^-23.

Shape suffixes: D values of an update, S = 2,048 rows of J, N sites.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from .field import Integers, Stream

TABLES: Final = 8
BUCKETS: Final = 256
ROWS: Final = TABLES * BUCKETS
NORM_BITS: Final = 18  # a sketch is scaled down to a norm of at most about 2^18

_CHUNK: Final = 1 << 16
_SIGN_BITS: Final = BUCKETS.bit_length() - 1  # after >> b, sign bit b sits just above the bucket index

# Largest squared norm of the rounded sketch of an update within its norm bound: (1.3 · 2^18)².
MAX_SQUARED_NORM: Final = 169 * (1 << 2 * NORM_BITS) // 100


def sketch(update_D: npt.NDArray[np.signedinteger[Any]], stream: Stream) -> Integers:
    """Compute Jx exactly, with J drawn from the public ``stream``. Values must be below 2^31 in magnitude.

    For each chunk of 65,536 coordinates, the stream supplies one bucket byte per coordinate for each of the eight
    tables in turn, then one sign byte per coordinate (bit b set means minus in table b). A partial last chunk consumes
    as many bytes as a full one.
    """
    sketched = np.zeros((TABLES, BUCKETS), np.int64)
    for start in range(0, len(update_D), _CHUNK):
        values = update_D[start : start + _CHUNK].astype(np.float64)
        drawn = np.frombuffer(stream((TABLES + 1) * _CHUNK), np.uint8).reshape(TABLES + 1, _CHUNK)[:, : len(values)]
        signs = drawn[TABLES].astype(np.intp) << _SIGN_BITS
        for table, buckets in enumerate(drawn[:TABLES]):
            # One sum for each bucket and sign. Sums of 65,536 values below 2^31 are exact.
            sums = np.bincount(signs >> table & BUCKETS | buckets, weights=values, minlength=2 * BUCKETS)
            sketched[table] += (sums[:BUCKETS] - sums[BUCKETS:]).astype(np.int64)
    return sketched.reshape(-1)


def choose_shift(bound: int) -> int:
    """Return r, the low bits to drop for a sketch norm of about 2^18: the smallest with 8 bound² <= 2^(36 + 2r)."""
    return max(0, -(-((TABLES * bound**2 - 1).bit_length() - 2 * NORM_BITS) // 2))


def round_sketch(sketch_S: Integers, shift: int) -> Integers:
    """Divide a sketch by 2^shift, rounding half up."""
    return (sketch_S + (1 << shift >> 1)) >> shift


def is_consistent(sketch_of_sum_S: Integers, sum_of_coarse_S: Integers, shift: int, count: int) -> bool:
    """Return whether the sketch of a sum of ``count`` updates matches the sum of their rounded sketches.

    The tolerance is 2^(shift - 1) per update, or 0 if ``shift`` is 0.
    """
    off_S = np.abs(sketch_of_sum_S - (sum_of_coarse_S << shift))
    return bool((off_S <= count * (1 << shift >> 1)).all())


def squared_unit(shift: int) -> float:
    """Return 2^(2 shift) / 8, which converts a rounded sketch's squared norm to that of the update."""
    return float(1 << 2 * shift) / TABLES


def find_over_norm(gram_NN: Integers, shift: int, bound: int) -> tuple[int, ...]:
    """Return the indices of the sites whose update has an estimated squared norm above 1.2 bound²."""
    squares_N = gram_NN.diagonal() * squared_unit(shift)
    return tuple(np.flatnonzero(squares_N > 1.2 * bound**2).tolist())
