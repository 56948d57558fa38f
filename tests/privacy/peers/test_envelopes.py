"""End-to-end encryption between sites: only the recipient can decrypt a message, and tampering is detected."""

from __future__ import annotations

import contextlib
import io
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.errors import AccessDenied, CorruptTransfer, ProtocolError
from foedus.privacy.peers.envelopes import ExchangeId, MessageHeader, decrypt_file, encrypt_file, sign_header
from foedus.privacy.peers.records import PeerRecord, sign_peer_record
from foedus.privacy.secagg.crypto.keys import generate_secret, public_key
from foedus.protos.bounds import MAX_LABEL_BYTES, MAX_PEER_RECORD_BYTES
from hypothesis import given
from hypothesis import strategies as st

EXCHANGE = ExchangeId("run", 3, 2)


class Party:
    def __init__(self, name):
        self.signer, self.private = Ed25519PrivateKey.generate(), generate_secret()
        keys = self.signer.public_key().public_bytes_raw(), public_key(self.private)
        self.card = sign_peer_record(self.signer, "hearts", PeerRecord(name, 7, "10.0.0.1:8445", *keys))


ANNA, BERLIN, EVE = Party("anna"), Party("berlin"), Party("eve")


def send(content, sender=ANNA, receiver=BERLIN):
    body = io.BytesIO()
    source = io.BytesIO(content)
    label = encrypt_file(
        source, len(content), body.write, exchange=EXCHANGE, sender=sender.card, receiver=receiver.card
    )
    return sign_header(sender.signer, label), body.getvalue()


def take(label, body, receiver=BERLIN):
    found = io.BytesIO()
    label.require_signed()
    decrypt_file(label, io.BytesIO(body), receiver.private, found.write)
    return found.getvalue()


@pytest.mark.parametrize("size", [0, 1, (1 << 20) - 1, 1 << 20, (1 << 20) + 1, (5 << 20) // 2])
def test_the_receiver_gets_the_same_bytes(size):
    content = bytes(range(251)) * (size // 251 + 1)
    content = content[:size]
    label, body = send(content)
    assert len(body) == label.num_sealed_bytes
    assert take(label, body) == content
    assert content[:16] not in body or size < 16


def test_another_site_cannot_decrypt():
    label, body = send(b"a model")
    with pytest.raises(CorruptTransfer, match="cannot be decrypted"):
        take(label, body, EVE)


@given(at=st.integers(0, 2**20 + 40), bit=st.integers(0, 7))
def test_a_changed_bit_is_noticed(at, bit):
    body = bytearray(BODY)
    body[at % len(body)] ^= 1 << bit
    with pytest.raises(CorruptTransfer):
        take(LABEL, bytes(body))


LABEL, BODY = send(bytes(1 << 20) + b"and some more")


def test_chunks_cannot_be_dropped_or_moved():
    label, body = send(bytes(2 << 20))
    half = len(body) // 2
    for changed in (body[:half], body[half:] + body[:half], body[:half] * 2):
        with pytest.raises(CorruptTransfer):
            take(label, changed)


@pytest.mark.parametrize(
    "change",
    [
        {"exchange": ExchangeId("run", 4, 2)},
        {"exchange": ExchangeId("run", 3, 3)},
        {"sender": replace(ANNA.card, incarnation=8)},
        {"receiver": replace(BERLIN.card, incarnation=8)},
        {"receiver": EVE.card},
        {"num_bytes": 6},
    ],
    ids=["round", "attempt", "sender's incarnation", "receiver's incarnation", "receiver", "size"],
)
def test_signature_covers_every_header_field(change):
    label, body = send(b"a model")
    with pytest.raises(AccessDenied, match="not signed by that site"):
        take(replace(label, **change), body)


def test_who_signs_anothers_parcel_as_its_own_cannot_make_it_open():
    """The keys of both are in what seals it: no site can pass off as its own what it cannot read."""
    label, body = send(b"a model")
    stolen = sign_header(EVE.signer, replace(label, sender=EVE.card))
    with pytest.raises(CorruptTransfer):
        take(stolen, body)


def test_after_a_restart_the_same_sealed_bytes_go_under_a_new_label():
    label, body = send(b"a model")
    again = sign_peer_record(ANNA.signer, "hearts", replace(ANNA.card, incarnation=8))
    assert take(sign_header(ANNA.signer, replace(label, sender=again)), body) == b"a model"


def test_signature_covers_every_peer_record_field():
    ANNA.card.require_signed("hearts")
    for card, federation in (
        (ANNA.card, "lungs"),
        (replace(ANNA.card, exchange_key=EVE.card.exchange_key), "hearts"),
        (replace(ANNA.card, address="10.6.6.6:8445"), "hearts"),
        (replace(ANNA.card, site="berlin"), "hearts"),
        (replace(ANNA.card, signing_key=EVE.card.signing_key), "hearts"),
    ):
        with pytest.raises(AccessDenied, match="not signed with its own key"):
            card.require_signed(federation)


def test_cards_and_labels_are_read_as_they_were_written():
    longest = replace(ANNA.card, site="a" * 63, address="b" * 249 + ":65535")
    assert PeerRecord.from_bytes(longest.to_bytes()) == longest
    assert len(longest.to_bytes()) <= MAX_PEER_RECORD_BYTES
    label = replace(LABEL, exchange=ExchangeId("r" * 128, 2**32 - 1, 2**32 - 1), sender=longest, receiver=longest)
    assert MessageHeader.from_bytes(label.to_bytes()) == label
    assert len(label.to_bytes()) <= MAX_LABEL_BYTES
    for read, data in ((PeerRecord.from_bytes, longest.to_bytes()), (MessageHeader.from_bytes, label.to_bytes())):
        for wrong in (b"", data[:-1], data + b"\0"):
            with pytest.raises(ProtocolError):
                read(wrong)


@given(st.binary(max_size=600))
def test_any_bytes_are_a_card_and_a_label_or_a_protocol_error(data):
    for read in (PeerRecord.from_bytes, MessageHeader.from_bytes):
        with contextlib.suppress(ProtocolError):
            assert read(data).to_bytes() == data
