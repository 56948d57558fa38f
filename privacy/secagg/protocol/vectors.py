"""Fixed-point vectors for secure aggregation: encode and mask updates, add them, and decode the sum.

A trailer after the update holds the weight, a flag per ``Limit``, and buffers such as BatchNorm statistics.
Shape suffixes: W machine words, D coordinates, F floating buffer values, V = D + F, T trailer values, L 16-bit limbs
of a wide integer, B a block of values.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from ....errors import InvalidUpdate
from ...secrets import Secret
from ..crypto.keys import derive
from ..crypto.prg import Words, apply_masks, stream
from ..crypto.quantise import l2_norm
from ..crypto.wide_ring import LIMB_BITS, add_limbs, apply_limb_masks, read_limbs, write_limbs
from ..parameters.descriptor import SessionDescriptor
from ..parameters.fixed_point import MAX_SCALE, TRAILER_BITS, FixedPoint, Limit, compute_site_range

_BLOCK = 1 << 13
_FIRST_BUFFER = 1 + len(Limit)  # index in the trailer


@dataclass(frozen=True, slots=True, eq=False)
class Trailer:
    """Decoded sum of the sites' trailers.

    Attributes:
        total_weight: sum of the weights.
        limits: those that at least one site hit.
        buffer_sum_F: weighted sum of the floating buffers.
    """

    total_weight: int
    limits: frozenset[Limit]
    buffer_sum_F: npt.NDArray[np.float64]


def encode_vector(
    session: SessionDescriptor,
    values_V: npt.NDArray[Any],
    seed: Secret,
    *,
    weight: int = 1,
    discount: float = 1.0,
    site_clip_norm: float = math.inf,
) -> Words:
    """Weight, scale and stochastically round an update. The same seed gives the same words.

    An update that would overflow the sum is scaled down. The flag of a limit that was hit is a uniformly random value,
    so the sum of the flags shows whether any site hit it, and not how many did.

    Args:
        values_V: float32, the update followed by the session's floating buffers.
        weight: the site's weight before the session's cap.
        discount: staleness discount of the update.
        site_clip_norm: the largest norm that the site's policy allows.

    Raises:
        InvalidUpdate: the values are not a finite float32 vector, or the weight is not positive.
    """
    form = _get_format(session)
    if values_V.dtype != np.float32 or values_V.ndim != 1:
        raise InvalidUpdate(f"the update is {values_V.dtype} of shape {values_V.shape}, expected a flat float32 vector")
    if weight < 1:
        raise InvalidUpdate(f"the update's weight is {weight}, expected 1 or more")
    update_D, buffers_F = np.split(values_V, [session.num_coordinates])
    norm = l2_norm(update_D)
    if not math.isfinite(norm) or not np.isfinite(buffers_F).all():
        raise InvalidUpdate("the update contains values that are not finite, so it was not sent")

    clip_norm, capped = session.clip_norm if form.clips else site_clip_norm, min(weight, form.max_weight)
    factor = session.scale * capped * discount * (clip_norm / norm if norm > clip_norm else 1.0)
    excess = factor * _find_peak(update_D) / compute_site_range(form.bits, session.num_sites)
    buffer_range = compute_site_range(TRAILER_BITS, session.num_sites) / (MAX_SCALE * capped)
    hit = {
        Limit.CLIP_NORM: norm > clip_norm,
        Limit.WEIGHT: weight > capped,
        Limit.RANGE: excess > 1 or _find_peak(buffers_F) > buffer_range,
    }

    words_W, draw = np.zeros(session.num_words, session.ring.unsigned), stream(seed)
    body, trailer_TL = _split(session, words_W)
    _round_into(body, update_D, factor / max(1.0, excess), draw)
    write_limbs(np.array([float(capped)]), trailer_TL[:1])
    for row, limit in enumerate(Limit, 1):
        trailer_TL[row] = np.frombuffer(draw(TRAILER_BITS // 8), "<u2") * hit[limit]
    clamped_F = buffers_F.astype(np.float64).clip(-buffer_range, buffer_range)
    _round_into(trailer_TL[_FIRST_BUFFER:], clamped_F, MAX_SCALE * capped, draw)
    return words_W


def decode_vector(session: SessionDescriptor, total_W: Words) -> tuple[npt.NDArray[Any], Trailer]:
    """Return the sum of the updates in quantisation steps (float64 above 64 bits), and the sum of the trailers."""
    body, trailer_TL = _split(session, total_W)
    trailer_T = read_limbs(trailer_TL)
    limits = frozenset(limit for row, limit in enumerate(Limit, 1) if trailer_T[row])
    trailer = Trailer(int(trailer_T[0]), limits, trailer_T[_FIRST_BUFFER:] / MAX_SCALE)
    return body.view(session.ring.signed) if body.ndim == 1 else read_limbs(body), trailer


def apply_session_masks(
    session: SessionDescriptor, words_W: Words, *, add: Sequence[Secret], subtract: Sequence[Secret]
) -> None:
    """Add and subtract the masks of seeds in place, in a session of any format."""
    if session.fixed_point is None:
        apply_masks(words_W, add=add, subtract=subtract, suite=session.suite)
        return
    (body, trailer_TL), sid = _split(session, words_W), session.sid
    (apply_masks if body.ndim == 1 else apply_limb_masks)(body, add=add, subtract=subtract, suite=session.suite)
    plus, minus = ([derive(sid, seed, "trailer") for seed in seeds] for seeds in (add, subtract))
    apply_limb_masks(trailer_TL, add=plus, subtract=minus, suite=session.suite)


def add_vector(session: SessionDescriptor, total_W: Words, words_W: Words) -> None:
    """Add a site's masked vector to a running total in place, in a session of any format."""
    if session.fixed_point is None:
        np.add(total_W, words_W, out=total_W)
        return
    for total, words in zip(_split(session, total_W), _split(session, words_W), strict=True):
        if total.ndim == 1:
            np.add(total, words, out=total)
        else:
            add_limbs(total, words)


def _get_format(session: SessionDescriptor) -> FixedPoint:
    if session.fixed_point is None:
        raise ValueError("the secure aggregation session does not use the fixed-point format")
    return session.fixed_point


def _split(session: SessionDescriptor, words_W: Words) -> tuple[Words, Words]:
    """Return views of the update (D words, or D x L limbs) and of the trailer (T x L limbs)."""
    per_value = _get_format(session).bits // session.ring
    body, trailer = np.split(words_W, [session.num_coordinates * per_value])
    trailer_TL = trailer.view("<u2").reshape(-1, TRAILER_BITS // LIMB_BITS)
    return body if per_value == 1 else body.reshape(-1, per_value), trailer_TL


def _find_peak(values_D: npt.NDArray[Any]) -> float:
    return max(float(values_D.max(initial=0)), -float(values_D.min(initial=0)))


def _round_into(out: Words, values_D: npt.NDArray[Any], factor: float, draw: Callable[[int], bytes]) -> None:
    for start in range(0, len(values_D), _BLOCK):
        scaled_B = np.multiply(values_D[start : start + _BLOCK], factor, dtype=np.float64)
        rounded_B = np.floor(scaled_B)
        scaled_B -= rounded_B
        rounded_B += np.frombuffer(draw(4 * len(scaled_B)), "<u4") * 2.0**-32 < scaled_B
        if out.ndim == 1:
            out[start : start + _BLOCK].view(f"<i{out.itemsize}")[:] = rounded_B
        else:
            write_limbs(rounded_B, out[start : start + _BLOCK])
