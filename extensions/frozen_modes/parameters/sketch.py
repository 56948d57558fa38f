"""Parameters and checks of ``protection = "sketch"``, where robust rules score random projections of updates."""

from __future__ import annotations

import hashlib
import math

from ....privacy.secagg.crypto.keys import PROTOCOL
from ....privacy.secagg.crypto.padding import padded_norm_bound
from ....privacy.secagg.crypto.prg import Ring, Words, stream
from ....privacy.secagg.crypto.quantise import norm_bound
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secrets import Secret
from ..sharing.field import Integers
from ..sharing.sketches import choose_shift, sketch
from .share_thresholds import check_tolerances

MAX_BOUND = 1 << 20  # limit on the L2 norm of a quantised update


def update_norm_bound(session: SessionDescriptor) -> int:
    """Return B, the norm bound of a quantised and padded update, in quantisation steps."""
    bound = math.ceil(norm_bound(session.scale, session.clip_norm, session.num_coordinates))
    return padded_norm_bound(bound, session.num_coordinates)


def check_sketch_scale(scale: float, clip_norm: float, num_coordinates: int) -> str | None:
    """Return why this scale is too large for sketches, or None if it is not."""
    bound = padded_norm_bound(math.ceil(norm_bound(scale, clip_norm, num_coordinates)), num_coordinates)
    return (
        f"an update's quantised norm can reach {bound}, expected at most {MAX_BOUND}: lower the scale"
        if bound > MAX_BOUND
        else None
    )


def choose_sketch_scale(clip_norm: float, num_coordinates: int) -> float:
    """Return the largest power-of-two scale, at least 1, that keeps the norm bound within ``MAX_BOUND``."""
    scale = 2.0 ** math.floor(math.log2(MAX_BOUND / clip_norm))
    while scale > 1 and check_sketch_scale(scale, clip_norm, num_coordinates):
        scale /= 2
    return max(1.0, scale)


def sketch_shift(session: SessionDescriptor) -> int:
    """Return r, the number of low bits dropped from every sketch value."""
    return choose_shift(update_norm_bound(session))


def check_sketch_session(session: SessionDescriptor) -> str | None:
    """Return the first condition of the sketch mode that the session violates, or None."""
    fault = check_tolerances(
        session.num_sites,
        byzantine=session.byzantine,
        privacy_threshold=session.privacy_threshold,
        dropouts=session.dropouts,
        wrong_holders=session.wrong_holders,
    )
    t, c = session.privacy_threshold, session.colluders
    too_fine = check_sketch_scale(session.scale, session.clip_norm, session.num_coordinates)
    conditions = (
        (fault is None, f"cannot use protection 'sketch': {fault}"),
        (c <= t, f"{c} sites may collude, but the privacy threshold is {t}: together they could see a sketch"),
        (session.packing == 1, f"secure.packing is {session.packing}, expected 1 for sketches"),
        (not session.weighted, "protection 'sketch' does not support example weights"),
        (
            session.degree == 0,
            f"each site has {session.degree} neighbours, but protection 'sketch' needs a complete masking graph",
        ),
        (
            session.ring is Ring.W32,
            f"updates are encoded as {session.ring.value}-bit integers, expected 32 for protection 'sketch'",
        ),
        (too_fine is None, f"{too_fine}"),
    )
    return next((reason for holds, reason in conditions if not holds), None)


def sketch_update(session: SessionDescriptor, view: bytes, words_D: Words) -> Integers:
    """Project an update's D integers with a random matrix seeded by ``view``, which hashes every masked update."""
    seed = Secret(hashlib.sha256(PROTOCOL + b"J" + session.sid + view).digest())
    return sketch(words_D.view(session.ring.signed), stream(seed))
