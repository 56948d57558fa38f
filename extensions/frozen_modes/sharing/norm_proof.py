"""Approximate norm proof for a shared vector, which rules out wrap-around modulo p.

Distances modulo p are meaningless for a vector with entries of the order of p: two colluders can add u and v - u, with
u chosen to leave every inner product unchanged, and so inject v into the sum. To prevent this, 128 random projections
of every block are drawn after the shares are fixed, and the dealer shares their bit decompositions. One polynomial,
which must vanish at the data points, checks that these values are bits and that they encode the projections. If a block
has an entry of magnitude 2^(w + 1) or more, each projection is out of range with probability at least 1/2, so the block
passes with probability at most 2^-128.

p = 2^61 - 1, and ±2^w is the allowed range of a projection. A dealer splits its vector into K blocks, placed at a
polynomial's "data points", and sends shares to the holders.
Shape suffixes: V vectors, N dealers, L columns of a block, K blocks, R = 128 projections, B = R (w + 1) bits.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import numpy as np
import numpy.typing as npt

from ....errors import ConfigError, InvalidUpdate
from .field import Elements, P, Stream, add, inner_products, multiply, negate, ternary_product, to_integers, uniform

PROJECTIONS: Final = 128
_WIDTH: Final = 1024  # columns of the projections that are drawn at once
_PER_BYTE: Final = 4

# Each byte encodes four entries, low bits first: 00 -> 0, 01 -> 1, 10 -> -1, 11 -> 0.
_ENTRIES: Final = np.array([0.0, 1.0, -1.0, 0.0])[(np.arange(256)[:, None] >> np.arange(0, 8, 2)) & 3]


def choose_width(bound: int, length: int) -> int:
    """Return w = ⌈log2(8 · bound)⌉, so that the projections of a vector of norm <= bound lie within ±2^w.

    An honest update exceeds that range with probability at most 2e^-64.

    Raises:
        ConfigError: inner products of vectors that pass the proof could wrap around: length · 2^(2w + 2) >= 2^60.
    """
    width = (8 * bound - 1).bit_length()
    if length << (2 * width + 2) >= 1 << 60:
        raise ConfigError(
            f"updates of {length} values and norm up to {bound} could wrap around in the field of 2^61 - 1",
            hint="lower secure.scale or secure.clip_norm",
        )
    return width


def project_rows(rows_VL: Elements, stream: Stream) -> Elements:
    """Project V vectors with the public ternary matrix drawn from ``stream``. The result is V x R.

    Entries are 0 with probability 1/2 and ±1 otherwise. They are read for 1,024 columns at a time, row by row, four per
    byte. Each row is padded to a whole byte.
    """
    return ternary_product(rows_VL, _draw_matrix(rows_VL.shape[1], stream))


def decompose_bits(projections_KR: Elements, width: int) -> Elements:
    """Return the K x B bits of the dealer's projections plus 2^w, least significant first.

    Raises:
        InvalidUpdate: a projection is outside ±2^w, so the proof would fail.
    """
    shifted_KR = to_integers(projections_KR) + (1 << width)
    if (shifted_KR < 0).any() or (shifted_KR >= 2 << width).any():
        raise InvalidUpdate("the update exceeds its norm bound, so its norm proof would fail")
    bits_KRW = (shifted_KR[:, :, None] >> np.arange(width + 1)) & 1
    return bits_KRW.astype(np.uint64).reshape(len(shifted_KR), -1)


def compute_norm_checks(
    projections_NR: Elements, bits_NB: Elements, masks_N: Elements, width: int, stream: Stream
) -> Elements:
    """Compute a holder's share of each dealer's check polynomial, which vanishes at the data points if valid.

    Σ_r ρ'_r (projection_r + 2^w - Σ_t 2^t bit_rt) + Σ_b ρ''_b bit_b (bit_b - 1) + mask, with ρ' and ρ'' from the
    public ``stream``, drawn after the bits were fixed.

    Args:
        projections_NR: projections of the holder's shares, which by linearity are shares of the projections.
        bits_NB: the holder's shares of the bits.
        masks_N: the holder's share of one vanishing mask from each dealer.
    """
    dealers = len(projections_NR)
    linear = uniform(stream, 1, PROJECTIONS)
    quadratic = uniform(stream, 1, bits_NB.shape[1])
    powers = np.uint64(1) << np.arange(width + 1, dtype=np.uint64)
    numbers_NR = inner_products(bits_NB.reshape(-1, width + 1), powers[None, :]).reshape(dealers, PROJECTIONS)
    gaps_NR = add(add(projections_NR, np.uint64(1 << width)), negate(numbers_NR))
    mismatch_N = inner_products(gaps_NR, linear)[:, 0]
    non_binary_N = inner_products(multiply(bits_NB, add(bits_NB, np.uint64(P - 1))), quadratic)[:, 0]
    return add(add(mismatch_N, non_binary_N), masks_N)


def _draw_matrix(columns: int, stream: Stream) -> Iterator[npt.NDArray[np.float64]]:
    for start in range(0, columns, _WIDTH):
        width = min(_WIDTH, columns - start)
        row_bytes = -(-width // _PER_BYTE)
        drawn = np.frombuffer(stream(PROJECTIONS * row_bytes), np.uint8)
        # A byte is always a valid index. mode="clip" skips numpy's bounds check, which takes most of the time.
        yield np.take(_ENTRIES, drawn, axis=0, mode="clip").reshape(PROJECTIONS, -1)[:, :width]
