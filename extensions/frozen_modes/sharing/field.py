"""Vector arithmetic in the prime field of order p = 2^61 - 1, using float64 matrix products.

An element is a uint64 below p. For a product, each is split into three limbs of 21 bits; 2,048 products of two limbs
add up to less than 2^53, so that BLAS adds them without rounding. Since 2^61 = 1 (mod p), a limb's weight is a
rotation of the 61 bits.

Shape suffixes: R rows, M the contracted dimension, C columns.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

import numpy as np
import numpy.typing as npt

from ....errors import InvalidUpdate, ProtocolError

BITS: Final = 61
P: Final = (1 << BITS) - 1
ELEMENT_BYTES: Final = 8

Elements: TypeAlias = npt.NDArray[np.uint64]
Integers: TypeAlias = npt.NDArray[np.int64]

# Returns the next n uniformly random bytes: ``os.urandom``, or a seeded keystream.
Stream: TypeAlias = Callable[[int], bytes]

_P: Final = np.uint64(P)
_LIMB_BITS: Final = 21
_LIMB: Final = np.uint64((1 << _LIMB_BITS) - 1)
_EXACT: Final = 2048  # products of two limbs: 2048 * 2^42 = 2^53
_SPAN: Final = 64 * _EXACT  # short enough that three sums of such products total less than 2^61
_CHUNK: Final = 1 << 16  # elements of a product computed at once, so that they stay in the cache


def uniform(stream: Stream, *shape: int) -> Elements:
    """Sample uniform elements as the low 61 bits of little-endian 64-bit words, rejecting the value p."""
    words = _draw_words(stream, int(np.prod(shape)))
    while (rejected := np.flatnonzero(words == _P)).size:
        words[rejected] = _draw_words(stream, rejected.size)
    return words.reshape(shape)


def _draw_words(stream: Stream, count: int) -> Elements:
    return np.frombuffer(stream(ELEMENT_BYTES * count), "<u8").astype(np.uint64) & _P


def from_integers(integers: npt.NDArray[np.signedinteger]) -> Elements:
    """Map signed integers to field elements.

    Raises:
        InvalidUpdate: an integer is outside ±(p - 1)/2 and would wrap around.
    """
    wide = integers.astype(np.int64, copy=False)
    if wide.size and (wide.max() > P >> 1 or wide.min() < -(P >> 1)):
        raise InvalidUpdate("an integer is too large to be secret-shared; expected a magnitude below 2^60")
    return np.asarray((wide + np.where(wide < 0, np.int64(P), np.int64(0))).view(np.uint64))


def to_integers(elements: Elements) -> Integers:
    """Map each element to its signed representative of smallest magnitude."""
    signed = elements.view(np.int64)
    return np.asarray(signed - np.where(signed > P >> 1, np.int64(P), np.int64(0)))


def to_bytes(elements: Elements) -> bytes:
    """Encode each element as eight little-endian bytes."""
    return elements.astype("<u8", copy=False).tobytes()


def from_bytes(data: bytes, count: int) -> Elements:
    """Decode a vector written by ``to_bytes``.

    Raises:
        ProtocolError: there are not ``count`` elements, or one is not below p.
    """
    if len(data) != ELEMENT_BYTES * count:
        raise ProtocolError(
            f"a secret share has {len(data)} bytes, expected {count} field elements of {ELEMENT_BYTES} bytes"
        )
    elements = np.frombuffer(data, "<u8").astype(np.uint64)
    if (elements >= _P).any():
        raise ProtocolError("a value in a secret share is not below 2^61 - 1")
    return elements


def add(left: Elements, right: Elements | np.uint64) -> Elements:
    """Add element-wise."""
    return _reduce_once(left + right)


def negate(elements: Elements) -> Elements:
    """Negate element-wise."""
    return np.where(elements == 0, elements, _P - elements)


def total(elements: Elements) -> Elements:
    """Sum over the first axis without overflow."""
    low, high = elements & np.uint64(0xFFFF_FFFF), elements >> np.uint64(32)
    return add(_reduce(low.sum(axis=0)), _rotate(_reduce(high.sum(axis=0)), 32))


def multiply(left: Elements, right: Elements) -> Elements:
    """Multiply element-wise."""
    half = np.uint64(31)
    low = np.uint64((1 << 31) - 1)
    left_high, left_low, right_high, right_low = left >> half, left & low, right >> half, right & low
    middle = left_low * right_high + left_high * right_low
    return _reduce(
        ((left_high * right_high) << np.uint64(1))
        + (middle >> np.uint64(30))
        + ((middle & np.uint64((1 << 30) - 1)) << half)
        + left_low * right_low
    )


def matrix_product(left_RM: Elements, right_MC: Elements) -> Elements:
    """Return left · right. Optimised for small M and large C."""
    rows, inner = left_RM.shape
    columns = right_MC.shape[1]
    out_RC = np.zeros((rows, columns), np.uint64)
    width = max(256, _CHUNK // max(1, rows))
    for first in range(0, columns, width):
        part = slice(first, first + width)
        for start in range(0, inner, _SPAN):
            span = slice(start, start + _SPAN)
            out_RC[:, part] = add(out_RC[:, part], _product(left_RM[:, span], right_MC[span, part]))
    return out_RC


def inner_products(left_RM: Elements, right_CM: Elements) -> Elements:
    """Return left · rightᵀ. Optimised for a few long rows; pass the same array twice for its Gram matrix."""
    rows, columns = len(left_RM), len(right_CM)
    out_RC = np.zeros((rows, columns), np.uint64)
    for start in range(0, left_RM.shape[1], _SPAN):
        sums = np.zeros((3 * rows, 3 * columns), np.uint64)
        for first in range(start, min(start + _SPAN, left_RM.shape[1]), _EXACT // 2):
            part = slice(first, first + _EXACT // 2)
            left = _split_limbs(left_RM[:, part]).reshape(3 * rows, -1)
            right = left if right_CM is left_RM else _split_limbs(right_CM[:, part]).reshape(3 * columns, -1)
            sums += (left @ right.T).astype(np.uint64)
        # One block per pair of limbs. Blocks of equal weight lie on an anti-diagonal.
        (a, b, c), (d, e, f), (g, h, i) = (np.hsplit(row, 3) for row in np.vsplit(sums, 3))
        out_RC = add(out_RC, _join_limbs((a, b + d, c + e + g, f + h, i)))
    return out_RC


def ternary_product(rows_RM: Elements, signs: Iterable[npt.NDArray[np.float64]]) -> Elements:
    """Return rows · signsᵀ, where the C x M matrix ``signs`` has entries in {-1, 0, 1} and comes in column blocks."""
    sums: npt.NDArray[np.float64] = np.zeros(1)  # of limbs: exact for any M below 2^32
    start = 0
    for block_CM in signs:
        stop = start + block_CM.shape[1]
        sums = sums + _split_limbs(rows_RM[:, start:stop]).reshape(3 * len(rows_RM), -1) @ block_CM.T
        start = stop
    low, middle, high = (from_integers(limb.astype(np.int64)) for limb in np.vsplit(sums, 3))
    return _join_limbs((low, middle, high))


def interpolation(points: list[int], at: list[int]) -> Elements:
    """Return the Lagrange matrix that maps a polynomial's values at distinct ``points`` to its values at ``at``.

    The polynomial's degree must be below the number of points.
    """
    others = [points[:i] + points[i + 1 :] for i in range(len(points))]
    denominators = [_multiply_all(point - other for other in rest) for point, rest in zip(points, others, strict=True)]
    scale = [pow(product, -1, P) for product in denominators]
    rows = [
        [
            _multiply_all(place - other for other in rest) * factor % P
            for rest, factor in zip(others, scale, strict=True)
        ]
        for place in at
    ]
    return np.array(rows, np.uint64)


def _multiply_all(integers: Iterable[int]) -> int:
    product = 1
    for integer in integers:
        product = product * integer % P
    return product


def _product(left_RM: Elements, right_MC: Elements) -> Elements:
    """Return left · right for M up to ``_SPAN``."""
    sums = np.zeros((5, len(left_RM), right_MC.shape[1]), np.uint64)
    for start in range(0, left_RM.shape[1], _EXACT // 4):  # each element adds up to three limb products to a sum
        inner = slice(start, start + _EXACT // 4)
        left = np.hstack([*_split_limbs(left_RM[:, inner])[::-1]])
        right = _split_limbs(right_MC[inner]).reshape(-1, right_MC.shape[1])
        m = len(right) // 3
        # Limbs a and b weigh 2^(21(a + b)): one product for each of the five weights.
        sums[0] += (left[:, 2 * m :] @ right[:m]).astype(np.uint64)
        sums[1] += (left[:, m:] @ right[: 2 * m]).astype(np.uint64)
        sums[2] += (left @ right).astype(np.uint64)
        sums[3] += (left[:, : 2 * m] @ right[m:]).astype(np.uint64)
        sums[4] += (left[:, :m] @ right[2 * m :]).astype(np.uint64)
    return _join_limbs(tuple(sums))


def _split_limbs(elements: Elements) -> npt.NDArray[np.float64]:
    """Split every element into three limbs, least significant first."""
    limbs = np.empty((3, *elements.shape))
    limbs[0] = elements & _LIMB
    limbs[1] = (elements >> np.uint64(_LIMB_BITS)) & _LIMB
    limbs[2] = elements >> np.uint64(2 * _LIMB_BITS)
    return limbs


def _join_limbs(sums: tuple[Elements, ...]) -> Elements:
    """Recombine up to seven limb sums, each below 2^61, with weights 2^0, 2^21, 2^42 and so on."""
    joined = sums[0]
    for weight in range(1, len(sums)):
        joined = joined + _rotate(sums[weight], weight * _LIMB_BITS)
    return _reduce(joined)


def _rotate(elements: Elements, by: int) -> Elements:
    """Multiply elements below 2^61 by 2^by."""
    left = np.uint64(by % BITS)
    return ((elements << left) & _P) | (elements >> (np.uint64(BITS) - left))


def _reduce(words: Elements) -> Elements:
    """Reduce arbitrary 64-bit words modulo p."""
    return _reduce_once((words & _P) + (words >> np.uint64(BITS)))


def _reduce_once(words: Elements) -> Elements:
    """Reduce words below 2p modulo p. For a word below p the subtraction wraps, so the minimum is correct."""
    return np.asarray(np.minimum(words, words - _P))
