"""Masked input of a site: quantise the update, add any DP noise, then apply the self mask and pairwise masks.

Shape suffixes: D values of the update, or the integers modulo 2^w ("words") that encode them.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import replace
from typing import Any

import numpy as np
import numpy.typing as npt

from ....errors import InvalidUpdate
from ...secrets import Secret
from ..abort import AbortCode, Rejection
from ..crypto.keys import derive_pairwise_seed, derive_self_seed, load_private_key
from ..crypto.prg import Words
from ..crypto.quantise import encode_integers, quantise
from ..crypto.signing import Kind, sign
from ..parameters.descriptor import SessionDescriptor
from ..parameters.narrow_words import Ranges
from ..parameters.noise import add_noise
from ..parameters.shared_noise import ClippedSum, encode_clipped_sum
from ..protocol.checks import session_graph
from ..protocol.messages import Keys
from ..protocol.vectors import apply_session_masks, encode_vector, find_exponents
from .member import Member
from .ranges import report_ready
from .state import SiteState, Stage, Step


def mask(
    state: SiteState,
    update_D: npt.NDArray[np.float32] | npt.NDArray[np.int64] | ClippedSum,
    member: Member,
    *,
    weight: int | None = None,
    residual_D: npt.NDArray[np.float32] | None = None,
) -> Step:
    """Quantise and mask this site's update. Return a Masked message and the masked vector to upload with it.

    After a restart, calling this with the same update reproduces the same vector from the stored seeds.

    With narrow words, the first call returns only a Ready message. Call this again once the ranges have arrived.

    Args:
        state: the state after the shares were delivered.
        update_D: the float32 update followed by the session's floating buffers, int64 values for an integer sum,
            or a ``ClippedSum`` for a session with shared noise.
        weight: a positive integer if the session is weighted. It is capped at the limit of the session.
        residual_D: for error feedback with narrow words; see ``encode_vector``.

    Raises:
        InvalidUpdate: the update is invalid, or differs from the one masked before. The state remains usable.
    """
    session, sid = state.descriptor, state.descriptor.sid
    if state.stage not in (Stage.DELIVERED, Stage.RANGED, Stage.MASKED):
        refusal = Rejection(
            AbortCode.BAD_MESSAGE,
            f"cannot mask an update while secure aggregation is in stage {state.stage.name.lower()}",
        )
        return Step(state, refusal=state.refusal or refusal)
    if (length := update_D.num_values if isinstance(update_D, ClippedSum) else len(update_D)) != session.num_values:
        raise InvalidUpdate(f"the update has {length} coordinates, expected {session.num_values}")
    if (weight is not None) != session.weighted:
        raise InvalidUpdate(
            f"the update's weight is {weight}, but the secure aggregation session is "
            f"{'' if session.weighted else 'not '}weighted"
        )
    discount, site_clip_norm = session.discount(state.site), member.policy.clip_norms[1]
    if session.narrow is not None and state.stage is Stage.DELIVERED and not isinstance(update_D, ClippedSum):
        exponents = find_exponents(
            session, update_D, 1 if weight is None else weight, discount, site_clip_norm, residual_D
        )
        return report_ready(state, exponents, member)
    words_D = encode_input(
        session, update_D, state.rounding, weight, discount, site_clip_norm, ranges=state.ranges, residual_D=residual_D
    )
    digest = _apply_masks(state, words_D)
    if state.masked is not None:
        if digest != state.masked_digest:
            raise InvalidUpdate("the update is not the one that was masked before; the round continues without it")
        return Step(state, state.masked.to_bytes(), words_D)
    masked = sign(member.key, Kind.MASKED, sid, digest)
    after = replace(state, stage=Stage.MASKED, masked_digest=digest, masked=masked)
    return Step(after, masked.to_bytes(), words_D)


def encode_input(
    session: SessionDescriptor,
    update_D: npt.NDArray[Any] | ClippedSum,
    seed: Secret,
    weight: int | None = None,
    discount: float = 1.0,
    site_clip_norm: float = math.inf,
    *,
    ranges: Ranges = (),
    residual_D: npt.NDArray[np.float32] | None = None,
) -> Words:
    """Encode this site's unmasked input as ring elements, with noise if the session uses it.

    The rounding and the noise are determined by ``seed``.

    Raises:
        InvalidUpdate: see ``encode_vector``, ``quantise`` and ``encode_integers``.
    """
    if isinstance(update_D, ClippedSum) != session.shares_noise:
        raise InvalidUpdate("the update and the secure aggregation session disagree on whether the noise is shared")
    if isinstance(update_D, ClippedSum):
        return encode_clipped_sum(session, update_D, seed)
    if session.fixed_point is not None:
        return encode_vector(
            session,
            update_D,
            seed,
            weight=1 if weight is None else weight,
            discount=discount,
            site_clip_norm=site_clip_norm,
            ranges=ranges,
            residual_D=residual_D,
        )
    if session.whole:  # an integer sum, as in federated analytics
        words_D = encode_integers(update_D, largest=math.floor(session.clip_norm), ring=session.ring)
    else:
        words_D = quantise(
            update_D,
            scale=session.scale,
            clip_norm=session.clip_norm,
            ring=session.ring,
            seed=seed,
            discount=discount,
        )
    add_noise(words_D, session, seed)
    return words_D


def _apply_masks(state: SiteState, words_D: Words) -> bytes:
    """Mask an encoded input in place, and return the SHA-256 of the result."""
    plus, minus = _derive_mask_seeds(state)
    apply_session_masks(state.descriptor, words_D, add=plus, subtract=minus, ranges=state.ranges)
    return hashlib.sha256(words_D.data).digest()


def _derive_mask_seeds(state: SiteState) -> tuple[list[Secret], list[Secret]]:
    """Return the seeds of the masks to add, self mask first, and to subtract. In a pair, the larger id subtracts."""
    sid, dealers = state.descriptor.sid, set(state.dealers)
    bodies = {message.sender: Keys.from_bytes(message.body) for message in state.keys}
    plus = [derive_self_seed(sid, state.seed, state.site)]
    minus: list[Secret] = []
    mask_key = load_private_key(state.mask_key)
    for other in session_graph(state.descriptor, state.keys).neighbours(state.site):
        if other in dealers:
            seed = derive_pairwise_seed(sid, mask_key, bodies[other].mask_key, state.site, other)
            (plus if state.site < other else minus).append(seed)
    return plus, minus
