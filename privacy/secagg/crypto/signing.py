"""Signed site messages, bound to their kind, session id (``sid``) and sender."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field
from enum import IntEnum

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from ..abort import AbortCode, abort
from .encoding import DIGEST_BYTES, SITE_ID_BYTES, Reader, encode_uint
from .keys import PROTOCOL

SIGNATURE_BYTES = 64
HEADER_BYTES = 1 + DIGEST_BYTES + SITE_ID_BYTES + 4


class Kind(IntEnum):
    """Message kinds: 1-11 are the masking protocol in order. 12-20 are reserved."""

    OFFER = 1
    KEYS = 2
    KEY_LIST = 3
    SHARES = 4
    DELIVER = 5
    COMPLAINT = 6
    MASKED = 7
    SURVIVORS = 8
    ACK = 9
    ACK_LIST = 10
    UNMASK = 11
    READY = 21  # this and the following: sessions with narrow words, before MASKED
    READY_LIST = 22
    VOTE = 23
    RANGES = 24

    @property
    def label(self) -> str:
        """Domain separation label in signatures. Renaming a member would change the signed bytes."""
        return self.name.lower().replace("_", "-")


KINDS = frozenset(Kind)


def site_id(public: bytes) -> bytes:
    """Return a site's id: the first 16 bytes of the SHA-256 of its Ed25519 key."""
    return hashlib.sha256(public).digest()[:SITE_ID_BYTES]


@dataclass(frozen=True, slots=True)
class SignedMessage:
    """A protocol message signed by a site.

    Attributes:
        sender: the site's id.
        body: the payload. It may contain shares, so it is omitted from ``repr``.
        signature: Ed25519 over "fl-sa/v1/sig/" ‖ label ‖ 0 ‖ sid ‖ sender ‖ SHA-256(body).
    """

    kind: Kind
    sid: bytes
    sender: bytes
    body: bytes = field(repr=False)
    signature: bytes

    def to_bytes(self) -> bytes:
        """Encode as kind (1) ‖ sid (32) ‖ sender (16) ‖ length (4) ‖ body ‖ signature (64)."""
        head = encode_uint(self.kind, 1) + self.sid + self.sender + encode_uint(len(self.body), 4)
        return head + self.body + self.signature

    @staticmethod
    def read(reader: Reader) -> SignedMessage:
        """Read the next message. Raises SecureSumFailed("bad-message") if it is truncated or of unknown kind."""
        code = reader.number(1)
        if code not in KINDS:
            raise abort(AbortCode.BAD_MESSAGE, f"unknown secure aggregation message kind {code}")
        sid, sender = reader.take(DIGEST_BYTES), reader.take(SITE_ID_BYTES)
        body = reader.take(reader.number(4))
        return SignedMessage(Kind(code), sid, sender, body, reader.take(SIGNATURE_BYTES))

    @staticmethod
    def from_bytes(data: bytes) -> SignedMessage:
        """Decode exactly one message. Raises SecureSumFailed("bad-message")."""
        reader = Reader(data, "a signed message")
        message = SignedMessage.read(reader)
        reader.end()
        return message


def _signed_bytes(kind: Kind, sid: bytes, sender: bytes, body: bytes) -> bytes:
    return PROTOCOL + b"sig/" + kind.label.encode() + b"\0" + sid + sender + hashlib.sha256(body).digest()


def sign(key: Ed25519PrivateKey, kind: Kind, sid: bytes, body: bytes) -> SignedMessage:
    """Sign a message with a site's identity key."""
    sender = site_id(key.public_key().public_bytes_raw())
    return SignedMessage(kind, sid, sender, body, key.sign(_signed_bytes(kind, sid, sender, body)))


def is_valid_signature(public: bytes, signature: bytes, signed: bytes) -> bool:
    """Return whether an Ed25519 signature is valid. It is not if the public key is malformed."""
    try:
        Ed25519PublicKey.from_public_bytes(public).verify(signature, signed)
    except (InvalidSignature, ValueError):
        return False
    return True


def verify(message: SignedMessage, public: bytes) -> None:
    """Check a message against its sender's Ed25519 key.

    Raises:
        SecureSumFailed: "bad-signature", blaming the sender.
    """
    signed = _signed_bytes(message.kind, message.sid, message.sender, message.body)
    if not is_valid_signature(public, message.signature, signed):
        reason = f"the signature on the {message.kind.label} message of site {message.sender.hex()} is wrong"
        raise abort(AbortCode.BAD_SIGNATURE, reason, [message.sender])
