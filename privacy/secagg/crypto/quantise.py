"""Quantisation of updates: clipping, scaling and stochastic rounding (Kairouz et al. 2021, section 4).

An update of d coordinates is clipped to norm C, scaled to s steps per unit and stored as w-bit integers ("words").
Shape suffixes: D coordinates, B a block of them.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import numpy.typing as npt

from ....errors import InvalidUpdate
from ...secrets import Secret
from .prg import Keystream, Ring, Words, make_keystream_buffer

MAX_STEPS = 2**50  # limit on scale · clip norm; above it, a double loses a coordinate's fractional part
_BLOCK = 1 << 13  # coordinates per block; two float64 blocks fit in a core's cache


def largest_coordinate(scale: float, clip_norm: float) -> int:
    """Bound the magnitude of a quantised coordinate, with a margin of 1 for floating-point error."""
    return math.ceil(scale * clip_norm) + 1


def norm_bound(scale: float, clip_norm: float, num_coordinates: int) -> float:
    """Return B, the bound on the L2 norm of a quantised update.

    B = min(sC + √d, √(s²C² + d/4 + sC + √d/2)). The first bound always holds. The second holds with probability at
    least 1 - e^(-1/2), so a few draws suffice (Kairouz et al. 2021, proposition 22 with β = e^(-1/2)).
    """
    steps, root = scale * clip_norm, math.sqrt(num_coordinates)
    return min(steps + root, math.sqrt(steps**2 + num_coordinates / 4 + steps + root / 2))


def fits_ring(ring: Ring, num_sites: int, scale: float, clip_norm: float, *, noise_deviation: float = 0.0) -> bool:
    """Return whether the sum over all sites fits the ring: n · largest coordinate + 8σ <= 2^(w-1) - 1.

    Args:
        noise_deviation: σ, the standard deviation of the noise of all sites together, in steps.
    """
    return num_sites * largest_coordinate(scale, clip_norm) + math.ceil(8 * noise_deviation) <= ring.largest


def choose_ring(num_sites: int, scale: float, clip_norm: float, *, noise_deviation: float = 0.0) -> Ring | None:
    """Return the smallest ring that satisfies ``fits_ring``, or None."""
    fitting = (ring for ring in Ring if fits_ring(ring, num_sites, scale, clip_norm, noise_deviation=noise_deviation))
    return next(fitting, None)


def choose_scale(num_sites: int, clip_norm: float) -> float:
    """Return the largest power-of-two scale, from 1 to 2^40, at which the sum fits 32-bit words."""
    site_range = Ring.W32.largest // num_sites
    scale = 2.0 ** min(
        40, math.floor(math.log2(max(site_range, 2) / clip_norm)), math.floor(math.log2(MAX_STEPS / clip_norm))
    )
    while scale > 1 and largest_coordinate(scale, clip_norm) > site_range:
        scale /= 2
    return max(1.0, scale)


def quantise(
    update_D: npt.NDArray[np.float32],
    *,
    scale: float,
    clip_norm: float,
    ring: Ring,
    seed: Secret,
    discount: float = 1.0,
) -> Words:
    """Return ⌊s · discount · v + u⌋, with v the update clipped to L2 norm C and u uniform in [0, 1).

    ``discount`` must be at most 1. The rounding is determined by ``seed`` and is redrawn until the norm is within
    ``norm_bound``.

    Raises:
        InvalidUpdate: the update is not a finite float32 vector.
        ValueError: a coordinate could overflow a word, which no valid session allows.
    """
    _validate_input(update_D)
    if largest_coordinate(scale, clip_norm) > ring.largest:
        raise ValueError(
            f"updates with scale {scale} and clip norm {clip_norm} do not fit into {ring.value}-bit integers: lower "
            "secure.clip_norm"
        )
    norm = l2_norm(update_D)
    if not math.isfinite(norm):
        raise InvalidUpdate("the update contains values that are not finite, so it was not sent")
    factor = discount * (scale if norm <= clip_norm else scale * clip_norm / norm)
    bound = norm_bound(scale, clip_norm, len(update_D))
    words_D = np.empty(len(update_D), ring.unsigned)
    stream = Keystream(seed)
    while _round_all(update_D, factor, stream, words_D) > bound:
        pass
    return words_D


def encode_integers(counters_D: npt.NDArray[np.int64], *, largest: int, ring: Ring) -> Words:
    """Encode integers as ring elements, without scaling or rounding.

    Raises:
        InvalidUpdate: not a flat int64 vector, or a magnitude above ``largest``.
    """
    if counters_D.dtype != np.int64 or counters_D.ndim != 1:
        raise InvalidUpdate(
            f"the counts for secure aggregation are {counters_D.dtype} of shape {counters_D.shape}, expected a flat "
            "int64 vector"
        )
    if len(counters_D) and max(-int(counters_D.min()), int(counters_D.max())) > largest:
        raise InvalidUpdate(
            f"a count or sum is above {largest} in magnitude, the most that one site may add to a secure aggregation"
        )
    return counters_D.astype(ring.unsigned)


def _validate_input(update_D: npt.NDArray[Any]) -> None:
    if update_D.dtype != np.float32 or update_D.ndim != 1:
        raise InvalidUpdate(
            f"the update is {update_D.dtype} of shape {update_D.shape}, expected a flat float32 vector",
            hint="secure aggregation does not cover integer tensors: keep them local",
        )


def l2_norm(update_D: npt.NDArray[np.float32]) -> float:
    """Return the L2 norm, accumulated in float64. It is not finite if any value is not."""
    value_B, squared = np.empty(_BLOCK, np.float64), 0.0
    for start in range(0, len(update_D), _BLOCK):
        part_B = update_D[start : start + _BLOCK]
        wide_B = value_B[: len(part_B)]
        wide_B[:] = part_B
        squared += float(np.dot(wide_B, wide_B))
    return math.sqrt(squared)


def _round_all(update_D: npt.NDArray[np.float32], factor: float, stream: Keystream, words_D: Words) -> float:
    """Write one stochastic rounding of the update to ``words_D``, and return its norm."""
    buffer, squared = make_keystream_buffer(), 0.0
    scratch_2B, signed_D = np.empty((2, _BLOCK)), words_D.view(f"<i{words_D.itemsize}")
    for start in range(0, len(update_D), _BLOCK):
        part_B = update_D[start : start + _BLOCK]
        value_B, draw_B = scratch_2B[:, : len(part_B)]
        stream.read_into(buffer, 4 * len(part_B))
        draw_B[:] = buffer[: 4 * len(part_B)].view("<u4")
        draw_B *= 2.0**-32
        value_B[:] = part_B
        value_B *= factor
        value_B += draw_B
        np.floor(value_B, out=value_B)
        squared += float(np.dot(value_B, value_B))
        np.copyto(signed_D[start : start + len(part_B)], value_B, casting="unsafe")
    return math.sqrt(squared)
