"""Fixed-point vectors for secure aggregation: encode and mask updates, add them, and decode the sum.

A trailer after the update holds the weight, a flag per ``Limit``, and buffers such as BatchNorm statistics.
With ``ranges``, the update is in the session's narrow words, and each tensor has its own scale.

Shape suffixes: W machine words, D coordinates, F floating buffer values, V = D + F, T trailer values, L 16-bit limbs
of a wide integer, B a block of values, C the values of a tensor.
"""

from __future__ import annotations

import hashlib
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
from ..parameters.narrow_words import NarrowWords, Ranges, find_exponent
from .ranges import encode_ranges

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
    ranges: Ranges = (),
    residual_D: npt.NDArray[np.float32] | None = None,
) -> Words:
    """Weight, scale and stochastically round an update. The same seed gives the same words.

    An update that would overflow the sum is scaled down. The flag of a limit that was hit is a uniformly random value,
    so the sum of the flags shows whether any site hit it, and not how many did.

    Args:
        values_V: float32, the update followed by the session's floating buffers.
        weight: the site's weight before the session's cap.
        discount: staleness discount of the update.
        site_clip_norm: the largest norm that the site's policy allows.
        residual_D: the rounding error of the site's previous weighted update. With ``ranges``, it is added to this
            update and overwritten with the new error.

    Raises:
        InvalidUpdate: the values are not a finite float32 vector, or the weight is not positive.
    """
    form = _get_format(session)
    factor, is_clipped = _weigh(session, values_V, weight, discount, site_clip_norm)
    update_D, buffers_F = np.split(values_V, [session.num_coordinates])
    words_W, draw = np.zeros(session.count_words(ranges), session.ring.unsigned), stream(seed)
    body, trailer_TL = _split(session, words_W, ranges)
    if ranges:
        is_reduced = _round_tensors(session, ranges, body, update_D, factor, residual_D, draw)
    else:
        factor *= session.scale
        excess = factor * _find_peak(update_D) / compute_site_range(form.bits, session.num_sites)
        _round_into(body, update_D, factor / max(1.0, excess), draw)
        is_reduced = excess > 1

    capped = min(weight, form.max_weight)
    buffer_range = compute_site_range(TRAILER_BITS, session.num_sites) / (MAX_SCALE * capped)
    hit = {
        Limit.CLIP_NORM: is_clipped,
        Limit.WEIGHT: weight > capped,
        Limit.RANGE: is_reduced or _find_peak(buffers_F) > buffer_range,
    }
    write_limbs(np.array([float(capped)]), trailer_TL[:1])
    for row, limit in enumerate(Limit, 1):
        trailer_TL[row] = np.frombuffer(draw(TRAILER_BITS // 8), "<u2") * hit[limit]
    clamped_F = buffers_F.astype(np.float64).clip(-buffer_range, buffer_range)
    _round_into(trailer_TL[_FIRST_BUFFER:], clamped_F, MAX_SCALE * capped, draw)
    return words_W


def find_exponents(
    session: SessionDescriptor,
    values_V: npt.NDArray[Any],
    weight: int = 1,
    discount: float = 1.0,
    site_clip_norm: float = math.inf,
    residual_D: npt.NDArray[np.float32] | None = None,
) -> Ranges:
    """Return the smallest ranges with which ``encode_vector`` need not scale this update down."""
    factor, _ = _weigh(session, values_V, weight, discount, site_clip_norm)
    tensors = (_add_residual(values_V, factor, residual_D, tensor) for tensor in _get_narrow(session).list_tensors())
    return tuple(find_exponent(factor * _find_peak(values_C)) for values_C in tensors)


def decode_vector(session: SessionDescriptor, total_W: Words, ranges: Ranges = ()) -> tuple[npt.NDArray[Any], Trailer]:
    """Return the sum of the updates in steps of ``session.scale``, and the sum of the trailers.

    The sum is float64 with ``ranges`` or above 64 bits, and otherwise an integer.
    """
    body, trailer_TL = _split(session, total_W, ranges)
    trailer_T = read_limbs(trailer_TL)
    limits = frozenset(limit for row, limit in enumerate(Limit, 1) if trailer_T[row])
    trailer = Trailer(int(trailer_T[0]), limits, trailer_T[_FIRST_BUFFER:] / MAX_SCALE)
    if not ranges:
        return body.view(session.ring.signed) if body.ndim == 1 else read_limbs(body), trailer
    narrow, sum_D = _get_narrow(session), np.empty(session.num_coordinates)
    for tensor, scale in zip(narrow.list_tensors(), narrow.list_scales(ranges, session.num_sites), strict=True):
        np.multiply(body[tensor].view(f"<i{body.itemsize}"), session.scale / scale, out=sum_D[tensor])
    return sum_D, trailer


def apply_session_masks(
    session: SessionDescriptor,
    words_W: Words,
    *,
    add: Sequence[Secret],
    subtract: Sequence[Secret],
    ranges: Ranges = (),
) -> None:
    """Add and subtract the masks of seeds in place, in a session of any format."""
    if session.fixed_point is None:
        apply_masks(words_W, add=add, subtract=subtract, suite=session.suite)
        return
    (body, trailer_TL), sid = _split(session, words_W, ranges), session.sid
    if ranges:
        # Masks cancel only among sites with the same ranges. A server could otherwise round all but one to zero.
        digest = hashlib.sha256(encode_ranges(ranges)).digest()
        add, subtract = ([derive(sid, seed, "narrow", digest) for seed in seeds] for seeds in (add, subtract))
    (apply_masks if body.ndim == 1 else apply_limb_masks)(body, add=add, subtract=subtract, suite=session.suite)
    plus, minus = ([derive(sid, seed, "trailer") for seed in seeds] for seeds in (add, subtract))
    apply_limb_masks(trailer_TL, add=plus, subtract=minus, suite=session.suite)


def add_vector(session: SessionDescriptor, total_W: Words, words_W: Words, ranges: Ranges = ()) -> None:
    """Add a site's masked vector to a running total in place, in a session of any format."""
    if session.fixed_point is None:
        np.add(total_W, words_W, out=total_W)
        return
    for total, words in zip(_split(session, total_W, ranges), _split(session, words_W, ranges), strict=True):
        if total.ndim == 1:
            np.add(total, words, out=total)
        else:
            add_limbs(total, words)


def _get_format(session: SessionDescriptor) -> FixedPoint:
    if session.fixed_point is None:
        raise ValueError("the secure aggregation session does not use the fixed-point format")
    return session.fixed_point


def _get_narrow(session: SessionDescriptor) -> NarrowWords:
    if session.narrow is None:
        raise ValueError("the secure aggregation session has no narrow words")
    return session.narrow


def _split(session: SessionDescriptor, words_W: Words, ranges: Ranges) -> tuple[Words, Words]:
    """Return views of the update (D words, or D x L limbs) and of the trailer (T x L limbs)."""
    form = _get_format(session)
    body, trailer = np.split(words_W, [len(words_W) - form.count_words(0)])
    trailer_TL = trailer.view("<u2").reshape(-1, TRAILER_BITS // LIMB_BITS)
    if ranges:
        return body.view(f"<u{_get_narrow(session).bits // 8}"), trailer_TL  # with its padding
    per_value = form.bits // session.ring
    return body if per_value == 1 else body.reshape(-1, per_value), trailer_TL


def _weigh(
    session: SessionDescriptor, values_V: npt.NDArray[Any], weight: int, discount: float, site_clip_norm: float
) -> tuple[float, bool]:
    """Validate an update. Return the factor with which it enters the sum, and whether that factor clips it."""
    form = _get_format(session)
    if values_V.dtype != np.float32 or values_V.ndim != 1:
        raise InvalidUpdate(f"the update is {values_V.dtype} of shape {values_V.shape}, expected a flat float32 vector")
    if weight < 1:
        raise InvalidUpdate(f"the update's weight is {weight}, expected 1 or more")
    update_D, buffers_F = np.split(values_V, [session.num_coordinates])
    norm = l2_norm(update_D)
    if not math.isfinite(norm) or not np.isfinite(buffers_F).all():
        raise InvalidUpdate("the update contains values that are not finite, so it was not sent")
    clip_norm = session.clip_norm if form.clips else site_clip_norm
    return min(weight, form.max_weight) * discount * (clip_norm / norm if norm > clip_norm else 1.0), norm > clip_norm


def _add_residual(
    update_D: npt.NDArray[Any], factor: float, residual_D: npt.NDArray[np.float32] | None, tensor: slice
) -> npt.NDArray[Any]:
    """Return a tensor's values with their residual, which is stored after weighting with ``factor``."""
    if residual_D is None:
        return update_D[tensor]
    return update_D[tensor] + residual_D[tensor].astype(np.float64) / factor


def _round_tensors(
    session: SessionDescriptor,
    ranges: Ranges,
    out: Words,
    update_D: npt.NDArray[Any],
    factor: float,
    residual_D: npt.NDArray[np.float32] | None,
    draw: Callable[[int], bytes],
) -> bool:
    """Write an update in narrow words. Return whether a tensor exceeded its range, and was scaled down."""
    narrow, is_reduced = _get_narrow(session), False
    steps = narrow.count_steps(session.num_sites)
    for tensor, exponent in zip(narrow.list_tensors(), ranges, strict=True):
        values_C = _add_residual(update_D, factor, residual_D, tensor)
        peak, limit = factor * _find_peak(values_C), 2.0**exponent
        is_reduced |= peak > limit
        # Clamping instead would let a server make the larger sites' values multiples of ``steps``, and read the rest.
        per_unit = steps * factor / max(peak, limit)
        # Rounding is stochastic with a residual too. Sites that rounded to the nearest step would send zeros under
        # coarse ranges, and leave the other sites' values alone in the sum.
        _round_into(out[tensor], values_C, per_unit, draw, largest=steps)
        if residual_D is not None:
            residual_D[tensor] = (values_C * per_unit - out[tensor].view(f"<i{out.itemsize}")) * (limit / steps)
    return is_reduced


def _find_peak(values_D: npt.NDArray[Any]) -> float:
    return max(float(values_D.max(initial=0)), -float(values_D.min(initial=0)))


def _round_into(
    out: Words, values_D: npt.NDArray[Any], factor: float, draw: Callable[[int], bytes], largest: int | None = None
) -> None:
    """Scale and round stochastically. ``largest`` removes an excess that is only a floating-point error."""
    for start in range(0, len(values_D), _BLOCK):
        scaled_B = np.multiply(values_D[start : start + _BLOCK], factor, dtype=np.float64)
        rounded_B = np.floor(scaled_B)
        scaled_B -= rounded_B
        rounded_B += np.frombuffer(draw(4 * len(scaled_B)), "<u4") * 2.0**-32 < scaled_B
        if largest is not None:
            np.clip(rounded_B, -largest, largest, out=rounded_B)
        if out.ndim == 1:
            out[start : start + _BLOCK].view(f"<i{out.itemsize}")[:] = rounded_B
        else:
            write_limbs(rounded_B, out[start : start + _BLOCK])
