"""A site's update on its way out: whole numbers, noise on them, then masks.

Shape suffixes: D words.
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
from ..crypto.keys import derive, derive_pairwise_seed, derive_self_seed, load_private_key
from ..crypto.padding import append_padding
from ..crypto.prg import Words, stream
from ..crypto.quantise import MAX_WEIGHT, encode_integers, quantise
from ..crypto.signing import Kind, sign
from ..parameters.descriptor import Mode, SessionDescriptor
from ..parameters.noise import add_noise
from ..protocol.checks import session_graph
from ..protocol.messages import Keys
from ..protocol.vectors import apply_session_masks, encode_vector
from .member import Member
from .state import SharingState, SiteState, Stage, Step


def mask(
    state: SiteState,
    update_D: npt.NDArray[np.float32] | npt.NDArray[np.int64],
    member: Member,
    *,
    weight: int | None = None,
) -> Step:
    """Quantise and mask this site's update; the answer is a Masked message, and words to send with it.

    May be called again after a restart, with the same update: the words are made again from the stored seeds.

    Args:
        state: after a delivery.
        update_D: float32, the difference from the model received, followed by the session's floating buffers;
            int64 where the session sums whole numbers.
        member: this site.
        weight: a positive integer if the session is weighted. It is capped at the limit of the session.

    Raises:
        InvalidUpdate: the update cannot be used, or is not the one that was masked before. The state stays good.
    """
    session, sid = state.descriptor, state.descriptor.sid
    if state.stage not in (Stage.DELIVERED, Stage.MASKED):
        refusal = Rejection(AbortCode.BAD_MESSAGE, f"nothing is to be masked after {state.stage.name.lower()}")
        return Step(state, refusal=state.refusal or refusal)
    if len(update_D) != session.num_values:
        raise InvalidUpdate(f"the update has {len(update_D)} coordinates, expected {session.num_values}")
    if (weight is not None) != session.weighted:
        raise InvalidUpdate(f"the weight is {weight}, and the session is {'' if session.weighted else 'not '}weighted")
    discount, site_clip_norm = session.discount(state.site), member.policy.clip_norms[1]
    words_D = encode_input(session, update_D, state.rounding, weight, discount, site_clip_norm)
    sharing = SharingState(hash_input(words_D)) if session.mode is Mode.SKETCH else None
    plus, minus = _mask_seeds(state)
    apply_session_masks(session, words_D, add=plus, subtract=minus)
    digest = hashlib.sha256(words_D.data).digest()
    if state.masked is not None:
        if digest != state.masked_digest:
            raise InvalidUpdate("the update is not the one that was masked before; this round goes on without it")
        return Step(state, state.masked.to_bytes(), words_D)
    masked = sign(member.key, Kind.MASKED, sid, digest)
    after = replace(state, stage=Stage.MASKED, masked_digest=digest, masked=masked, sharing=sharing)
    return Step(after, masked.to_bytes(), words_D)


def encode_input(
    session: SessionDescriptor,
    update_D: npt.NDArray[Any],
    seed: Secret,
    weight: int | None = None,
    discount: float = 1.0,
    site_clip_norm: float = math.inf,
) -> Words:
    """What this site puts into the sum: whole numbers, with its noise and its blinds where the session has any.

    The rounding, the noise and the blinds follow from ``seed`` alone.

    Raises:
        InvalidUpdate: as ``encode_vector``, ``quantise`` and ``whole_numbers``.
    """
    if session.fixed_point is not None:
        weight = 1 if weight is None else weight
        return encode_vector(session, update_D, seed, weight=weight, discount=discount, site_clip_norm=site_clip_norm)
    if session.whole:
        words_D = encode_integers(update_D, largest=math.floor(session.clip_norm), ring=session.ring)
    else:
        words_D = quantise(
            update_D,
            scale=session.scale,
            clip_norm=session.clip_norm,
            ring=session.ring,
            seed=seed,
            weight=weight and min(weight, MAX_WEIGHT),
            discount=discount,
        )
    add_noise(words_D, session, seed)
    if session.num_blinds:
        words_D = append_padding(words_D, session.ring, stream(derive(session.sid, seed, "blinds")))
    return words_D


def hash_input(words_D: Words) -> Secret:
    """By which a site knows its update again: SHA-256 of its whole numbers."""
    return Secret(hashlib.sha256(words_D.data).digest())


def _mask_seeds(state: SiteState) -> tuple[list[Secret], list[Secret]]:
    """Seeds of the masks that this site adds, its own first, and of those that it subtracts, as the later of a pair."""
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
