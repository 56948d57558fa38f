"""8-bit quantisation with one scale per bucket of 256 values (QSGD with max scaling, Alistarh et al. 2017).

    s = max |x| / 127        q = ⌊x / s + u⌋        C(x) = s q

Under error feedback u = 1/2, which rounds to the nearest level: |C(x) − x| ≤ s / 2. Without it u is uniform in [0, 1),
so that E C(x) = x. Small buckets keep one large value from coarsening a whole tensor.

A block is its float32 scales, then one signed byte per value. Shape suffixes: C values of a block, G buckets.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, TypeAlias

import numpy as np
import numpy.typing as npt

from .codec import Block, Codec, Values, require_length

Levels: TypeAlias = npt.NDArray[np.int8]

BUCKET_VALUES = 256


@dataclass(frozen=True, slots=True)
class Int8(Codec):
    """One byte per value, and four per bucket."""

    bits: ClassVar[int] = 8

    def max_bytes(self, size: int) -> int:
        return _count_scale_bytes(size) + -(-size * self.bits // 8)

    def encode(self, values_C: Values, block: Block, rng: np.random.Generator) -> bytes:
        peaks_G = np.maximum.reduceat(np.abs(values_C), np.arange(0, block.size, BUCKET_VALUES))
        top = 2 ** (self.bits - 1) - 1
        scales_G = peaks_G / np.float32(top)
        steps_C = values_C / _spread(np.where(scales_G > 0, scales_G, np.float32(1)), block.size)
        floor_C = np.floor(steps_C)
        floor_C += steps_C - floor_C > (rng.random(block.size, np.float32) if block.unbiased else 0.5)
        return scales_G.astype("<f4").tobytes() + self._pack(floor_C.clip(-top, top).astype(np.int8))

    def decode(self, data: bytes, block: Block) -> Values:
        require_length(data, self.max_bytes(block.size))
        start = _count_scale_bytes(block.size)
        scales_G = np.frombuffer(data[:start], "<f4")
        if not (np.isfinite(scales_G) & (scales_G >= 0)).all():
            raise ValueError("a scale is negative or not finite")
        return self._unpack(data[start:], block.size) * _spread(scales_G, block.size)

    def _pack(self, levels_C: Levels) -> bytes:
        return levels_C.tobytes()

    def _unpack(self, data: bytes, size: int) -> Levels:
        return np.frombuffer(data, np.int8, size)


def _count_scale_bytes(size: int) -> int:
    return 4 * -(-size // BUCKET_VALUES)


def _spread(scales_G: Values, size: int) -> Values:
    return np.repeat(scales_G, BUCKET_VALUES)[:size]
