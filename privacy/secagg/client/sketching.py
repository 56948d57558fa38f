"""A site's sketch, once all updates are masked and none can be changed: made and shared.

Shape suffixes: D coordinates, S = 2,048 values of a sketch, L values of what is shared.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from io import BytesIO

import numpy as np
import numpy.typing as npt

from ....errors import InvalidUpdate
from ...secrets import Secret
from ...sharing.field import ELEMENT_BYTES, Elements, Integers, Stream, to_bytes
from ...sharing.sketches import round_sketch
from ..abort import AbortCode, Rejection
from ..crypto.keys import agree, derive, load_private_key
from ..crypto.signing import Kind, SignedMessage, sign
from ..crypto.stream_encryption import Envelope, StreamDecryptor, StreamEncryptor, ciphertext_size
from ..parameters.sketch import sketch_shift, sketch_update
from ..protocol.dealing import build_scheme, deal_norm_proof, deal_shares
from ..protocol.messages import Keys
from ..protocol.share_messages import Deal, EncryptedShare, attach_shares, hash_shares
from .masking import encode_input, hash_input
from .member import Member
from .state import ERASED, SharingState, SiteState, Stage, Step


def share_sketch(state: SiteState, update_D: npt.NDArray[np.float32], member: Member) -> Step:
    """Sketch this site's update and share the sketch; the answer is a Deal message with a box for every survivor.

    May be called again after a restart: what was dealt is sent again.

    Args:
        state: after the survivors.
        update_D: float32, the very update that was masked.
        member: this site.

    Raises:
        InvalidUpdate: it is another one. The state stays good.
    """
    sharing = state.sharing
    if sharing is not None and state.stage is Stage.DEALT:
        return Step(state, sharing.deal)
    if sharing is None or state.stage is not Stage.SETTLED:
        refusal = Rejection(AbortCode.BAD_MESSAGE, f"nothing is to be sketched after {state.stage.name.lower()}")
        return Step(state, refusal=state.refusal or refusal)
    session = state.descriptor
    words_D = encode_input(session, update_D, state.rounding, None, session.discount(state.site))
    if hash_input(words_D) != sharing.update_digest:
        raise InvalidUpdate("the update is not the one that was masked; this round goes on without it")
    sketch_S = round_sketch(sketch_update(session, state.view, words_D), sketch_shift(session))
    deal, boxes, own = deal_vector(state, sketch_S, member, os.urandom)
    sent = attach_shares(deal, boxes)
    kept = SharingState(vector=pack_vector(sketch_S) if session.strict else ERASED, deal=sent, own=own)
    return Step(replace(state, stage=Stage.DEALT, rounding=ERASED, sharing=kept), sent)


def deal_vector(
    state: SiteState, vector_L: Integers, member: Member, draw: Stream
) -> tuple[SignedMessage, list[EncryptedShare], Secret]:
    """Share a vector among all survivors: the Deal message, its boxes, and this site's own.

    Args:
        draw: private randomness.

    Raises:
        InvalidUpdate: a value is too large to be shared.
    """
    session = state.descriptor
    dealing = build_scheme(session, state.survivors)
    boxes, own = encrypt_shares(state, Kind.DEAL, dealing.members, deal_shares(dealing, state.site, vector_L, draw))
    return sign(member.key, Kind.DEAL, session.sid, Deal(state.view, hash_shares(boxes)).to_bytes()), boxes, own


def pack_vector(vector_L: Integers) -> Secret:
    """What a site has shared, to be kept until it is proved short."""
    return Secret(vector_L.astype("<i8").tobytes())


def unpack_vector(sharing: SharingState) -> Integers:
    """The same read again."""
    return np.frombuffer(sharing.vector.reveal_bytes(), "<i8").astype(np.int64)


def prove_norm(state: SiteState, vector_L: Integers, agreement: bytes) -> tuple[list[EncryptedShare], Secret]:
    """Boxes with proofs that this site's vector is short, and its own; none where nothing is to be proved.

    Raises:
        InvalidUpdate: it is not.
    """
    if not state.descriptor.strict:
        return [], ERASED
    dealing = build_scheme(state.descriptor, state.survivors)
    return encrypt_shares(state, Kind.AGREE, dealing.members, deal_norm_proof(dealing, vector_L, agreement, os.urandom))


def encrypt_shares(
    state: SiteState, kind: Kind, members: Sequence[bytes], rows: Elements
) -> tuple[list[EncryptedShare], Secret]:
    """A sealed box for each other member, and this site's own."""
    boxes, own, sid = [], ERASED, state.descriptor.sid
    for holder, row in zip(members, rows, strict=True):
        if holder == state.site:
            own = Secret(to_bytes(row))
            continue
        sealed: list[bytes] = []
        plain, key = to_bytes(row), derive_share_key(state, kind, state.site, holder)
        StreamEncryptor(Envelope(key, sid, kind.label, state.site, holder, len(plain)), sealed.append).write(plain)
        boxes.append(EncryptedShare(holder, b"".join(sealed)))
    return boxes, own


def decrypt_share(state: SiteState, kind: Kind, box: EncryptedShare, num_elements: int) -> Elements:
    """What a dealer has sealed for this site; zeros where it does not open."""
    key, num_bytes = derive_share_key(state, kind, box.other, state.site), ELEMENT_BYTES * num_elements
    envelope = Envelope(key, state.descriptor.sid, kind.label, box.other, state.site, num_bytes)
    if len(box.ciphertext) != ciphertext_size(num_bytes):
        return np.zeros(num_elements, np.uint64)
    return StreamDecryptor(envelope, BytesIO(box.ciphertext).read).read_elements(num_elements)


def derive_share_key(state: SiteState, kind: Kind, dealer: bytes, holder: bytes) -> Secret:
    """The key of one box: HKDF of the two seal keys' X25519 secret, "seal/deal" or "seal/agree", dealer, holder."""
    other = holder if dealer == state.site else dealer
    keys = next(Keys.from_bytes(message.body) for message in state.keys if message.sender == other)
    shared = agree(load_private_key(state.seal_key), keys.seal_key)
    return derive(state.descriptor.sid, shared, f"seal/{kind.label}", dealer, holder)
