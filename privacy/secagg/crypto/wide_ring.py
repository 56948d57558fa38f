"""Arithmetic modulo 2^(16 L), for rings wider than numpy's integers.

A value is a row of L little-endian 16-bit limbs. Carries cross the limbs, so a masked sum reveals the sum of the
values and not the sums of their limbs.

Shape suffixes: D values, B a block of them, L limbs.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from ...secrets import Secret
from .prg import MAX_OPEN_STREAMS, Keystream, Suite, Words, make_keystream_buffer

LIMB_BITS = 16
_BLOCK = 1 << 13
_LIMBS_PER_DOUBLE = 3  # 48 bits, which float64 holds exactly


def write_limbs(integers_B: npt.NDArray[np.float64], out_BL: Words) -> None:
    """Write integer-valued doubles in two's complement, exactly."""
    base, rest_B = 2.0 ** (LIMB_BITS * _LIMBS_PER_DOUBLE), integers_B
    for first in range(0, out_BL.shape[1], _LIMBS_PER_DOUBLE):
        high_B = np.floor(rest_B / base)
        low_B4 = (rest_B - high_B * base).astype("<i8").view("<u2").reshape(-1, 4)
        for limb in range(first, min(first + _LIMBS_PER_DOUBLE, out_BL.shape[1])):
            out_BL[:, limb] = low_B4[:, limb - first]
        rest_B = high_B


def read_limbs(limbs_DL: Words) -> npt.NDArray[np.float64]:
    """Return the signed values as doubles, exact up to 2^53."""
    values_D = limbs_DL[:, -1].astype(np.int16).astype(np.float64)
    for limb in reversed(range(limbs_DL.shape[1] - 1)):
        values_D *= 1 << LIMB_BITS
        values_D += limbs_DL[:, limb]
    return values_D


def add_limbs(total_DL: Words, other_DL: Words) -> None:
    """Add ``other_DL`` to ``total_DL`` in place."""
    for start in range(0, len(total_DL), _BLOCK):
        total_BL = total_DL[start : start + _BLOCK]
        _carry(np.add(total_BL, other_DL[start : start + _BLOCK], dtype=np.int32), total_BL)


def apply_limb_masks(limbs_DL: Words, *, add: Sequence[Secret], subtract: Sequence[Secret], suite: Suite) -> None:
    """Add and subtract the masks of seeds in place, as ``prg.apply_masks`` does for machine words."""
    buffer = make_keystream_buffer()
    operations = [(seed, np.add) for seed in add] + [(seed, np.subtract) for seed in subtract]
    for first in range(0, len(operations), MAX_OPEN_STREAMS):  # also keeps the limb sums within int32
        batch = operations[first : first + MAX_OPEN_STREAMS]
        streams = [(Keystream(seed, suite), operation) for seed, operation in batch]
        for start in range(0, len(limbs_DL), _BLOCK):
            limbs_BL = limbs_DL[start : start + _BLOCK]
            sums_BL = limbs_BL.astype(np.int32)
            mask_BL = buffer[: limbs_BL.nbytes].view("<u2").reshape(limbs_BL.shape)
            for stream, operation in streams:
                stream.read_into(buffer, limbs_BL.nbytes)
                operation(sums_BL, mask_BL, out=sums_BL)
            _carry(sums_BL, limbs_BL)


def _carry(sums_BL: npt.NDArray[np.int32], out_BL: Words) -> None:
    for limb in range(1, sums_BL.shape[1]):
        sums_BL[:, limb] += sums_BL[:, limb - 1] >> LIMB_BITS
    np.copyto(out_BL, sums_BL, casting="unsafe")
