"""Secret sharing of a site's sketch: a random projection of its update, which robust rules score in its place.

A dealer sends its shares (a "deal") to holders. Each survivor, a site whose masked update arrived, has both roles.
Shape suffixes: D coordinates, S = 2,048 values of a sketch, L values of a shared vector.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from io import BytesIO

import numpy as np
import numpy.typing as npt

from ....errors import InvalidUpdate
from ....privacy.secagg.abort import AbortCode, Rejection
from ....privacy.secagg.client.masking import encode_input, hash_input
from ....privacy.secagg.client.member import Member
from ....privacy.secagg.client.state import ERASED, SharingState, SiteState, Stage, Step
from ....privacy.secagg.crypto.keys import agree, derive, load_private_key
from ....privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from ....privacy.secagg.crypto.stream_encryption import Envelope, StreamEncryptor, ciphertext_size
from ....privacy.secagg.protocol.messages import Keys
from ....privacy.secrets import Secret
from ..parameters.sketch import sketch_shift, sketch_update
from ..protocol.dealing import build_scheme, deal_norm_proof, deal_shares
from ..protocol.element_stream import ElementDecryptor
from ..protocol.share_messages import Deal, EncryptedShare, attach_shares, hash_shares
from ..sharing.field import ELEMENT_BYTES, Elements, Integers, Stream, to_bytes
from ..sharing.sketches import round_sketch


def share_sketch(state: SiteState, update_D: npt.NDArray[np.float32], member: Member) -> Step:
    """Sketch the update that was masked, and return a Deal message with an encrypted share for each survivor.

    Call this after the survivor list has arrived. After a restart, another call returns the same deal.

    Raises:
        InvalidUpdate: the update differs from the one that was masked. The state remains usable.
    """
    sharing = state.sharing
    if sharing is not None and state.stage is Stage.DEALT:
        return Step(state, sharing.deal)
    if sharing is None or state.stage is not Stage.SETTLED:
        refusal = Rejection(
            AbortCode.BAD_MESSAGE,
            f"cannot sketch an update while secure aggregation is in stage {state.stage.name.lower()}",
        )
        return Step(state, refusal=state.refusal or refusal)
    session = state.descriptor
    words_D = encode_input(session, update_D, state.rounding, None, session.discount(state.site))
    if hash_input(words_D) != sharing.update_digest:
        raise InvalidUpdate("the update is not the one that was masked; the round continues without it")
    sketch_S = round_sketch(sketch_update(session, state.view, words_D), sketch_shift(session))
    deal, shares, own = deal_vector(state, sketch_S, member, os.urandom)
    sent = attach_shares(deal, shares)
    kept = SharingState(vector=pack_vector(sketch_S) if session.strict else ERASED, deal=sent, own=own)
    return Step(replace(state, stage=Stage.DEALT, rounding=ERASED, sharing=kept), sent)


def deal_vector(
    state: SiteState, vector_L: Integers, member: Member, draw: Stream
) -> tuple[SignedMessage, list[EncryptedShare], Secret]:
    """Share a vector among the survivors. Return the Deal message, the encrypted shares and this site's own share.

    Args:
        draw: private randomness.

    Raises:
        InvalidUpdate: a value is too large to be shared.
    """
    session = state.descriptor
    scheme = build_scheme(session, state.survivors)
    shares, own = encrypt_shares(state, Kind.DEAL, scheme.members, deal_shares(scheme, state.site, vector_L, draw))
    return sign(member.key, Kind.DEAL, session.sid, Deal(state.view, hash_shares(shares)).to_bytes()), shares, own


def pack_vector(vector_L: Integers) -> Secret:
    """Serialise the shared vector, which the site keeps until it has proved its norm."""
    return Secret(vector_L.astype("<i8").tobytes())


def unpack_vector(sharing: SharingState) -> Integers:
    """Deserialise the vector stored by ``pack_vector``."""
    return np.frombuffer(sharing.vector.reveal_bytes(), "<i8").astype(np.int64)


def prove_norm(state: SiteState, vector_L: Integers, agreement: bytes) -> tuple[list[EncryptedShare], Secret]:
    """Return the encrypted shares of the norm proof and this site's own. Both are empty without norm proofs.

    Raises:
        InvalidUpdate: the vector exceeds the norm bound.
    """
    if not state.descriptor.strict:
        return [], ERASED
    scheme = build_scheme(state.descriptor, state.survivors)
    return encrypt_shares(state, Kind.AGREE, scheme.members, deal_norm_proof(scheme, vector_L, agreement, os.urandom))


def encrypt_shares(
    state: SiteState, kind: Kind, members: Sequence[bytes], rows: Elements
) -> tuple[list[EncryptedShare], Secret]:
    """Encrypt each other member's row. Return the ciphertexts and this site's own row."""
    shares, own, sid = [], ERASED, state.descriptor.sid
    for holder, row in zip(members, rows, strict=True):
        if holder == state.site:
            own = Secret(to_bytes(row))
            continue
        chunks: list[bytes] = []
        plain, key = to_bytes(row), derive_share_key(state, kind, state.site, holder)
        StreamEncryptor(Envelope(key, sid, kind.label, state.site, holder, len(plain)), chunks.append).write(plain)
        shares.append(EncryptedShare(holder, b"".join(chunks)))
    return shares, own


def decrypt_share(state: SiteState, kind: Kind, share: EncryptedShare, num_elements: int) -> Elements:
    """Decrypt a dealer's share, substituting zeros for anything invalid; see ``ElementDecryptor.read_elements``."""
    key, num_bytes = derive_share_key(state, kind, share.other, state.site), ELEMENT_BYTES * num_elements
    envelope = Envelope(key, state.descriptor.sid, kind.label, share.other, state.site, num_bytes)
    if len(share.ciphertext) != ciphertext_size(num_bytes):
        return np.zeros(num_elements, np.uint64)
    return ElementDecryptor(envelope, BytesIO(share.ciphertext).read).read_elements(num_elements)


def derive_share_key(state: SiteState, kind: Kind, dealer: bytes, holder: bytes) -> Secret:
    """Derive one share's key by HKDF from the pair's X25519 secret, the message kind, the dealer and the holder."""
    other = holder if dealer == state.site else dealer
    keys = next(Keys.from_bytes(message.body) for message in state.keys if message.sender == other)
    shared = agree(load_private_key(state.seal_key), keys.seal_key)
    return derive(state.descriptor.sid, shared, f"seal/{kind.label}", dealer, holder)
