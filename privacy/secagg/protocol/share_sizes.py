"""What is shared in a session, and how long it may be: sketches of updates, or whole updates."""

from __future__ import annotations

import math
from math import isqrt

from ....errors import ConfigError
from ...sharing.field import ELEMENT_BYTES
from ...sharing.gram import pair_count
from ...sharing.norm_proof import PROJECTIONS, choose_width
from ...sharing.sketches import MAX_SQUARED_NORM, ROWS
from ..crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES
from ..crypto.padding import count_padding, padded_norm_bound
from ..crypto.prg import Ring
from ..crypto.quantise import norm_bound
from ..crypto.signing import HEADER_BYTES, SIGNATURE_BYTES
from ..crypto.stream_encryption import ciphertext_size
from ..parameters.descriptor import Mode, SessionDescriptor
from ..parameters.share_thresholds import MAX_HOLDERS, check_tolerances
from ..parameters.sketch import update_norm_bound
from .messages import max_message_bytes

# Rules that weigh one update more than another: only where a site allows that.
UNEQUAL_RULES = ("geometric-median", "centered-clipping")
# Rules whose second stage is over means of groups of those whom the first has selected.
GROUPED_RULES = ("bulyan",)
MAX_COORDINATES = 10**7
MESSAGE_BYTES = 4 << 20  # what a message may hold; boxes that are longer together travel apart, as files
MAX_BOUND_BITS = 24  # of updates of whatever length; above, the sum of 64 is beyond 32 bits
SHARE_HEADER_BYTES = SITE_ID_BYTES + 4  # before what is sealed


def shared_length(session: SessionDescriptor) -> int:
    """L, how many values a site shares: of a sketch, or of its whole update."""
    return session.num_words if session.mode is Mode.SHARES else ROWS


def proof_width(session: SessionDescriptor) -> int:
    """w: projections of a vector as long as is plausible lie within ±2^w. 0 where nothing is proved of vectors.

    Raises:
        ConfigError: vectors that pass the proof could wrap around.
    """
    if session.mode is Mode.SHARES:
        return choose_width(update_norm_bound(session), _padded(session.num_words, session.packing))
    return choose_width(isqrt(MAX_SQUARED_NORM), ROWS) if session.strict else 0


def proof_elements(width: int) -> int:
    """The bits of a proof: of each projection w + 1."""
    return PROJECTIONS * (width + 1) if width else 0


def max_share_bytes(num_sites: int, columns: int, width: int) -> int:
    """What n boxes and proofs, and n signed deals with their digests, take at the most.

    Args:
        columns: elements of one share.
        width: w; 0 where nothing is proved.
    """
    n = min(num_sites, MAX_HOLDERS)
    box = SHARE_HEADER_BYTES + ciphertext_size(ELEMENT_BYTES * (columns + pair_count(n) + 2))
    proof = SHARE_HEADER_BYTES + ciphertext_size(ELEMENT_BYTES * (proof_elements(width) + 1)) if width else 0
    deal = HEADER_BYTES + DIGEST_BYTES + 4 + n * (SITE_ID_BYTES + DIGEST_BYTES) + SIGNATURE_BYTES
    return n * (box + proof + deal)


def is_out_of_band(session: SessionDescriptor) -> bool:
    """Whether boxes, and the shares of sums, are too long for messages of this session, and lie in files of their own.

    Then a box goes from its dealer to its holder under its own SHA-256, which the dealer has signed.
    """
    if session.mode is not Mode.SHARES:
        return False
    columns = -(-session.num_words // session.packing)
    boxes = max_share_bytes(session.num_sites, columns, proof_width(session))
    return max_message_bytes(session.num_sites) + boxes > MESSAGE_BYTES


def check_shares_scale(scale: float, clip_norm: float, num_coordinates: int, packing: int) -> str | None:
    """Why updates of so many values are too long to be shared with this scale, in one sentence, or None."""
    bound = padded_norm_bound(math.ceil(norm_bound(scale, clip_norm, num_coordinates)), num_coordinates)
    if not _wraps(bound, _padded(num_coordinates + count_padding(num_coordinates), packing)):
        return None
    return f"updates may be {bound} steps long, so that inner products could wrap around: lower the scale"


def choose_shares_scale(clip_norm: float, num_coordinates: int, packing: int) -> float:
    """The largest power of two of steps per unit with which no inner product of updates can wrap around."""
    scale = 2.0 ** math.floor(math.log2(2**MAX_BOUND_BITS / clip_norm))
    while check_shares_scale(scale, clip_norm, num_coordinates, packing):
        scale /= 2
    return scale


def check_shares_session(session: SessionDescriptor) -> str | None:
    """The first condition that a session of whole updates does not fulfil, in one sentence, or None."""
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
        (fault is None, f"updates cannot be shared: {fault}"),
        (c <= t, f"{c} sites may collude, and the privacy threshold T is {t}: together they could see an update"),
        (
            (session.rule in GROUPED_RULES) == session.in_groups,
            f"the rule is {session.rule!r}, and the groups of those selected have {session.group_size} sites: "
            f"{' and '.join(GROUPED_RULES)} alone has such groups",
        ),
        (
            session.regroups == session.in_groups,
            "groups of those selected are others in every round, and no other groups are drawn for shares",
        ),
        (session.strict, "updates are shared only if they are proved short: strict is expected"),
        (not session.weighted, "sites do not weigh their own updates where a rule does"),
        (session.degree == 0, f"each site has {session.degree} neighbours, expected all (0) for shares"),
        (session.ring is Ring.W32, f"updates have words of {session.ring.value} bits, expected 32 for shares"),
        (d <= MAX_COORDINATES, f"the update has {d} values, expected at most {MAX_COORDINATES} to be shared"),
    )
    found = next((reason for holds, reason in conditions if not holds), None)
    return found or check_shares_scale(session.scale, session.clip_norm, d, session.packing)


def _padded(num_words: int, packing: int) -> int:
    """The length of an update in whole blocks; what a dishonest dealer puts behind its end counts as well."""
    return -(-num_words // packing) * packing


def _wraps(bound: int, length: int) -> bool:
    try:
        choose_width(bound, length)
    except ConfigError:
        return True
    return False
