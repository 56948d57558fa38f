"""Messages of robust secure aggregation: canonical encoding, strict parsing and known sizes."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from foedus.errors import SecureSumFailed
from foedus.extensions.frozen_modes.protocol.share_messages import (
    Deal,
    EncryptedShare,
    Selection,
    ShareDelivery,
    attach_shares,
    detach_shares,
    hash_shares,
    max_session_message_bytes,
)
from foedus.extensions.frozen_modes.sharing.gram import pair_count
from foedus.extensions.frozen_modes.sharing.sketches import ROWS
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage
from foedus.privacy.secagg.protocol.messages import (
    encode_signed_list,
    frame,
    max_message_bytes,
)
from masked_sessions import federation, session
from sketched_sums import sketched

SID = b"s" * 32


def signed(kind: Kind, sender: bytes, body: bytes) -> SignedMessage:
    return SignedMessage(kind, SID, sender, body, bytes(64))


def refuses(read: Callable[[], object], code: str = "bad-message") -> None:
    with pytest.raises(SecureSumFailed) as caught:
        read()
    assert caught.value.reason == code


def test_too_many_encrypted_shares_are_rejected() -> None:
    boxes = tuple(EncryptedShare(place.to_bytes(16, "big"), b"") for place in range(65))
    message = signed(Kind.DEAL, b"i" * 16, b"")
    assert detach_shares(attach_shares(message, boxes[:64])) == (message, boxes[:64])
    with pytest.raises(SecureSumFailed, match="received 65 encrypted shares, expected at most 64"):
        detach_shares(attach_shares(message, boxes))


def test_a_site_that_is_selected_twice_or_out_of_order_is_refused() -> None:
    twice = Selection({b"a" * 16: 1}).to_bytes()
    refuses(lambda: Selection.from_bytes(b"\0\0\0\2" + 2 * twice[4:]), "bad-list")


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize("n", [5, 10, 64])
def test_the_longest_messages_are_within_the_bound_and_no_session_of_sums_has_it(n: int, strict: bool) -> None:
    made = federation(n)
    described = sketched(made, strict=strict)
    bound = max_session_message_bytes(described)
    box = bytes(8 * (ROWS + 1 + strict + pair_count(n) + 1) + 16)
    proof = bytes(8 * 128 * 23 + 16) if strict else b""
    boxes, proofs = ([EncryptedShare(other, sealed) for other in made.ids[1:]] for sealed in (box, proof))
    deal = signed(Kind.DEAL, made.ids[0], Deal(SID, hash_shares(boxes)).to_bytes())
    deals = [signed(Kind.DEAL, site, deal.body) for site in made.ids]
    agreements = tuple(signed(Kind.CONFIRM, site, SID) for site in made.ids)
    longest = [
        attach_shares(deal, boxes),
        attach_shares(signed(Kind.AGREE, made.ids[0], deal.body), proofs),
        frame(Kind.DEALS, SID, encode_signed_list(deals)),
        frame(Kind.BOXES, SID, ShareDelivery(agreements, tuple(boxes), tuple(proofs) if strict else ()).to_bytes()),
        signed(Kind.PRODUCTS, made.ids[0], bytes(8 * (pair_count(n) + 3 * n))).to_bytes(),
    ]
    assert max(len(message) for message in longest) <= bound
    assert bound < 4_000_000
    assert max_session_message_bytes(session(made)) == max_message_bytes(n)
