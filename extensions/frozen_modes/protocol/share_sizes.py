"""Sizes of secret-shared vectors and their messages, and parameter checks for ``protection = "shares"``."""

from __future__ import annotations

import math
from math import isqrt

from ....errors import ConfigError
from ....privacy.secagg.crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES
from ....privacy.secagg.crypto.padding import count_padding, padded_norm_bound
from ....privacy.secagg.crypto.prg import Ring
from ....privacy.secagg.crypto.quantise import norm_bound
from ....privacy.secagg.crypto.signing import HEADER_BYTES, SIGNATURE_BYTES
from ....privacy.secagg.crypto.stream_encryption import ciphertext_size
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ....privacy.secagg.protocol.messages import max_message_bytes
from ..parameters.share_thresholds import MAX_HOLDERS, check_tolerances
from ..parameters.sketch import update_norm_bound
from ..sharing.field import ELEMENT_BYTES
from ..sharing.gram import pair_count
from ..sharing.norm_proof import PROJECTIONS, choose_width
from ..sharing.sketches import MAX_SQUARED_NORM, ROWS

# Rules that give updates unequal weights. A site's policy must allow this.
UNEQUAL_RULES = ("geometric-median", "centered-clipping")
# Rules whose second stage runs on group means of the updates that the first stage selected.
GROUPED_RULES = ("bulyan",)
MAX_COORDINATES = 10**7  # longest update in shares mode; rounding error would dominate a longer one
MESSAGE_BYTES = 4 << 20  # message size limit; larger sets of shares travel out of band, as files
MAX_BOUND_BITS = 24  # with a larger norm bound, a sum of 64 updates would overflow 32 bits
SHARE_HEADER_BYTES = SITE_ID_BYTES + 4  # precedes each ciphertext


def shared_length(session: SessionDescriptor) -> int:
    """Return L, the length of the vector that a site shares: its sketch or its full update."""
    return session.num_words if session.mode is Mode.SHARES else ROWS


def proof_width(session: SessionDescriptor) -> int:
    """Return w, such that the random projections in a valid norm proof are within ±2^w, or 0 without proofs.

    Raises:
        ConfigError: vectors that pass the proof could wrap around.
    """
    if session.mode is Mode.SHARES:
        return choose_width(update_norm_bound(session), _padded_length(session.num_words, session.packing))
    return choose_width(isqrt(MAX_SQUARED_NORM), ROWS) if session.strict else 0


def proof_elements(width: int) -> int:
    """Return the number of field elements in a norm proof: w + 1 bits per projection."""
    return PROJECTIONS * (width + 1) if width else 0


def max_share_bytes(num_sites: int, columns: int, width: int) -> int:
    """Bound the total size of n encrypted shares of ``columns`` elements, with their proofs and signed deals."""
    n = min(num_sites, MAX_HOLDERS)
    share = SHARE_HEADER_BYTES + ciphertext_size(ELEMENT_BYTES * (columns + pair_count(n) + 2))
    proof = SHARE_HEADER_BYTES + ciphertext_size(ELEMENT_BYTES * (proof_elements(width) + 1)) if width else 0
    deal = HEADER_BYTES + DIGEST_BYTES + 4 + n * (SITE_ID_BYTES + DIGEST_BYTES) + SIGNATURE_BYTES
    return n * (share + proof + deal)


def estimate_share_traffic(session: SessionDescriptor) -> tuple[int, int]:
    """Return the bytes of secret shares that a site sends and receives."""
    n, columns = session.num_sites, -(-shared_length(session) // session.packing)
    shares = max_share_bytes(n, columns, proof_width(session)) * (n - 1) // n
    num_sums = n // session.group_size if session.in_groups else 1
    return shares + num_sums * ELEMENT_BYTES * columns, shares


def is_out_of_band(session: SessionDescriptor) -> bool:
    """Return whether shares of updates and of sums are too large for messages, and are transferred as files.

    A holder then downloads each encrypted share by its SHA-256, which the dealer has signed.
    """
    if session.mode is not Mode.SHARES:
        return False
    columns = -(-session.num_words // session.packing)
    share_bytes = max_share_bytes(session.num_sites, columns, proof_width(session))
    return max_message_bytes(session.num_sites) + share_bytes > MESSAGE_BYTES


def check_shares_scale(scale: float, clip_norm: float, num_coordinates: int, packing: int) -> str | None:
    """Return why this scale is too large for the shares mode, or None if it is not."""
    bound = padded_norm_bound(math.ceil(norm_bound(scale, clip_norm, num_coordinates)), num_coordinates)
    if not _can_wrap(bound, _padded_length(num_coordinates + count_padding(num_coordinates), packing)):
        return None
    return f"an update's quantised norm can reach {bound}, so inner products could wrap around: lower the scale"


def choose_shares_scale(clip_norm: float, num_coordinates: int, packing: int) -> float:
    """Return the largest power-of-two scale at which no inner product of updates can wrap around."""
    scale = 2.0 ** math.floor(math.log2(2**MAX_BOUND_BITS / clip_norm))
    while check_shares_scale(scale, clip_norm, num_coordinates, packing):
        scale /= 2
    return scale


def check_shares_session(session: SessionDescriptor) -> str | None:
    """Return the first condition of the shares mode that the session violates, or None."""
    fault = check_tolerances(
        session.num_sites,
        byzantine=session.byzantine,
        privacy_threshold=session.privacy_threshold,
        dropouts=session.dropouts,
        wrong_holders=session.wrong_holders,
        packing=session.packing,
    )
    t, c, d = session.privacy_threshold, session.colluders, session.num_coordinates
    conditions = (
        (fault is None, f"cannot use protection 'shares': {fault}"),
        (c <= t, f"{c} sites may collude, but the privacy threshold is {t}: together they could see an update"),
        (
            (session.rule in GROUPED_RULES) == session.in_groups,
            f"the rule is {session.rule!r} with group size {session.group_size}, but groups are required for "
            f"{' and '.join(GROUPED_RULES)} and not allowed otherwise",
        ),
        (
            session.regroups == session.in_groups,
            "regrouping must be on if and only if selected sites are grouped",
        ),
        (session.strict, "protection 'shares' requires norm proofs (secure.strict)"),
        (not session.weighted, "protection 'shares' does not support example weights"),
        (
            session.degree == 0,
            f"each site has {session.degree} neighbours, but protection 'shares' needs every pair of sites to "
            "exchange shares",
        ),
        (
            session.ring is Ring.W32,
            f"updates are encoded as {session.ring.value}-bit integers, expected 32 for protection 'shares'",
        ),
        (
            d <= MAX_COORDINATES,
            f"the update has {d} values, expected at most {MAX_COORDINATES} for protection 'shares'",
        ),
    )
    found = next((reason for holds, reason in conditions if not holds), None)
    return found or check_shares_scale(session.scale, session.clip_norm, d, session.packing)


def _padded_length(num_words: int, packing: int) -> int:
    """Round a length up to whole blocks. The padding counts, because a malicious dealer can fill it."""
    return -(-num_words // packing) * packing


def _can_wrap(bound: int, length: int) -> bool:
    try:
        choose_width(bound, length)
    except ConfigError:
        return True
    return False
