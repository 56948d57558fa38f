"""Secret sharing of a site's update (``protection = "shares"``): quantise, split, and encrypt a share for each site.

Together the shares form a "deal". A deal that is too large for a message is written to a file ("out of band").
Shape suffixes: D coordinates.
"""

from __future__ import annotations

import hashlib
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from ....errors import InvalidUpdate
from ....privacy.secagg.abort import AbortCode, Rejection
from ....privacy.secagg.client.masking import encode_input
from ....privacy.secagg.client.member import Member
from ....privacy.secagg.client.state import ERASED, Exposure, SharingState, SiteState, Stage, Step
from ....privacy.secagg.crypto.keys import derive, generate_secret
from ....privacy.secagg.crypto.prg import Words, stream
from ....privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from ..protocol.share_messages import attach_shares
from ..protocol.share_sizes import is_out_of_band
from .share_files import DEAL, hash_deal_file, read_vector, require_same_deal, write_deal, write_vector
from .sketching import deal_vector, pack_vector, unpack_vector


def share_update(state: SiteState, update_D: npt.NDArray[np.float32] | npt.NDArray[np.int64], member: Member) -> Step:
    """Secret-share this site's update among all members.

    The Deal message with its encrypted shares is large, so it is uploaded like a masked vector: the reply is a Masked
    message with its SHA-256, and the payload is ``Step.words`` or, out of band, the file ``DEAL``. After a restart,
    another call reproduces the same deal from the stored state and ignores ``update_D``.

    Args:
        state: the state after the key list.
        update_D: the float32 update. Integer vectors cannot be shared.

    Raises:
        InvalidUpdate: the update is invalid, or the deal cannot be reproduced. The state remains usable.
    """
    session = state.descriptor
    if state.stage is Stage.SETTLED:  # first call; the stage is DEALT afterwards
        if len(update_D) != session.num_coordinates:
            raise InvalidUpdate(f"the update has {len(update_D)} coordinates, expected {session.num_coordinates}")
        words_D = encode_input(session, update_D, state.rounding)
        seed, vector_D = generate_secret(), words_D.view(session.ring.signed)
        if is_out_of_band(session):
            sharing = SharingState(vector=write_vector(state, words_D, seed, member), draw=seed)
        else:
            sharing = SharingState(vector=pack_vector(vector_D.astype(np.int64)), draw=seed)
    elif state.sharing is not None and state.stage is Stage.DEALT:
        sharing = state.sharing
    else:
        refusal = Rejection(
            AbortCode.BAD_MESSAGE,
            f"cannot secret-share an update while secure aggregation is in stage {state.stage.name.lower()}",
        )
        return Step(state, refusal=state.refusal or refusal)
    draw = stream(derive(session.sid, sharing.draw, "deal"))
    words: Words | None = None
    if not is_out_of_band(session):
        deal, shares, own = deal_vector(state, unpack_vector(sharing), member, draw)
        require_same_deal(state, deal)
        sent = attach_shares(deal, shares)
        words, sha256 = np.frombuffer(sent, np.uint8), hashlib.sha256(sent).digest()
    elif state.stage is Stage.DEALT and member.files.has(session.sid, DEAL):
        deal, own, sha256 = SignedMessage.from_bytes(sharing.deal), sharing.own, hash_deal_file(state, member)
    else:
        own = derive(session.sid, sharing.draw, "file/own")
        if state.stage is Stage.DEALT:
            vector_D = read_vector(state, sharing.vector, member)
        deal, sha256 = write_deal(state, vector_D, member, draw, own)
    if state.stage is Stage.SETTLED:
        sharing = replace(sharing, deal=deal.to_bytes(), own=own)
        exposed = Exposure(session.participants, session.needed_acks)
        earlier = (*state.earlier, exposed)
        state = replace(state, stage=Stage.DEALT, rounding=ERASED, sharing=sharing, earlier=earlier)
    return Step(state, sign(member.key, Kind.MASKED, session.sid, sha256).to_bytes(), words)
