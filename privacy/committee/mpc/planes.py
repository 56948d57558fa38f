"""Bit planes, in which one 64-bit operation evaluates a gate for 64 values.

Values form groups of 64. A packed group has one little-endian word per bit position, least significant first, and
bit i of each word belongs to the group's value i. The last group is padded with zeros.
Shape suffixes: D values, G groups, B bit positions.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from . import compiled

GROUP: Final = 64
WORD: Final = np.dtype("<u8")

Words: TypeAlias = npt.NDArray[np.uint64]
Buffer: TypeAlias = bytes | bytearray | memoryview | npt.NDArray[Any]


def count_groups(num_values: int) -> int:
    """Return the number of groups that hold ``num_values`` values."""
    return -(-num_values // GROUP)


def packed_bytes(num_values: int, width: int) -> int:
    """Return the size of ``num_values`` packed values of ``width`` bits."""
    return count_groups(num_values) * width * WORD.itemsize


def pack(values_D: npt.NDArray[np.integer[Any]], width: int) -> Words:
    """Pack unsigned integers below 2^width into a flat array of words."""
    if values_D.size and not 0 <= int(values_D.min()) <= int(values_D.max()) < 1 << width:
        raise ValueError(f"a value does not fit in {width} unsigned bits")
    size, num_groups = _container_bits(width), count_groups(values_D.size)
    padded_D = np.zeros(num_groups * GROUP, f"<u{size // 8}")
    padded_D[: values_D.size] = values_D
    squares = np.ascontiguousarray(padded_D.reshape(-1, size).T).view(WORD)
    return _transpose(squares)[:width].T.ravel()


def unpack(data: Buffer, width: int, num_values: int) -> Words:
    """Return the first ``num_values`` values of packed ``data``."""
    return to_values(as_words(data).reshape(-1, width).T)[:num_values]


def as_words(data: Buffer) -> Words:
    """View a contiguous buffer as a flat array of words."""
    return np.frombuffer(data, WORD)


def to_values(planes_BG: Words) -> Words:
    """Return the 64·G values that have these bit planes."""
    width, num_groups = planes_BG.shape
    if width == 1:
        return np.unpackbits(np.ascontiguousarray(planes_BG).view(np.uint8), bitorder="little").astype(WORD)
    size = _container_bits(width)
    squares = np.zeros((size, num_groups), WORD)
    squares[:width] = planes_BG
    return _transpose(squares).view(f"<u{size // 8}").T.astype(WORD, order="C").ravel()


def planes_to_words(planes_BG: Words) -> Words:
    """Return a new 64 x G array whose row i holds value i of each group. Applied to such rows, it returns planes."""
    squares = np.empty((GROUP, planes_BG.shape[1]), WORD)
    squares[: len(planes_BG)], squares[len(planes_BG) :] = planes_BG, 0
    return _transpose(squares)


def _container_bits(width: int) -> int:
    if not 1 <= width <= 64:
        raise ValueError(f"the width is {width} bits, expected 1 to 64")
    return max(8, 1 << (width - 1).bit_length())


def _transpose(squares: Words) -> Words:
    """Transpose, in place, every square bit matrix whose rows are the array's rows."""
    if squares.flags.carray and (library := compiled.find_library()) is not None:
        library.foedus_transpose(squares.ctypes.data, *squares.shape)
        return squares
    span = len(squares) // 2
    while span and squares.size:
        low, high = squares.reshape(-1, 2, span, squares.shape[1]).swapaxes(0, 1)
        swap = low >> np.uint64(span)
        swap ^= high
        swap &= np.uint64((2**64 - 1) // (2**span + 1))
        high ^= swap
        swap <<= np.uint64(span)
        low ^= swap
        span //= 2
    return squares
