"""4-bit quantisation: ``int8`` with 7 levels on each side of zero instead of 127.

A block is its float32 scales, then two values per byte, the first in the low half, each as its level plus 8.
Shape suffixes: C values of a block, P pairs of values.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from .int8 import Int8, Levels


@dataclass(frozen=True, slots=True)
class Int4(Int8):
    """Half a byte per value, and four bytes per bucket."""

    bits: ClassVar[int] = 4

    def _pack(self, levels_C: Levels) -> bytes:
        halves_C = np.pad(levels_C + 8, (0, len(levels_C) % 2)).view(np.uint8)
        return bytes((halves_C[0::2] | halves_C[1::2] << 4).data)

    def _unpack(self, data: bytes, size: int) -> Levels:
        pairs_P = np.frombuffer(data, np.uint8)
        halves_C = np.stack([pairs_P & 15, pairs_P >> 4], axis=1).ravel()[:size]
        return halves_C.view(np.int8) - np.int8(8)
