"""A file that one site sends another, sealed so that nobody on the way can read or change it, nor pass off another.

A parcel is sealed to the receiver's exchange key with a key of its own (X25519 with a fresh one, HKDF, AES-256-GCM
chunk by chunk), and its label is signed with the sender's key on the roster. Whoever carries it sees the label: who
sends how much to whom in which exchange, and the digest of what is in it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import BinaryIO, Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from ...errors import AccessDenied, CorruptTransfer, ProtocolError, SecureSumFailed
from ..secagg.crypto.encoding import DIGEST_BYTES, Reader, encode_text, encode_uint
from ..secagg.crypto.keys import KEY_BYTES, agree, derive, generate_secret, load_private_key, public_key
from ..secagg.crypto.signing import SIGNATURE_BYTES
from ..secagg.crypto.stream_encryption import (
    CHUNK_BYTES,
    Envelope,
    StreamDecryptor,
    StreamEncryptor,
    ciphertext_size,
    count_chunks,
)
from ..secrets import Secret
from .records import PeerRecord

_SIGNED: Final = b"foedus/peers/v1/parcel\0"
_SEALED: Final = b"foedus/peers/v1/sealed\0"


@dataclass(frozen=True, slots=True, order=True)
class ExchangeId:
    """One attempt of one round of one run, in which a site sends another one parcel at most."""

    run: str
    round: int
    attempt: int = 1

    def __str__(self) -> str:
        return f"run {self.run}, round {self.round}, attempt {self.attempt}"

    def to_bytes(self) -> bytes:
        """run ‖ round 4 ‖ attempt 4."""
        return encode_text(self.run) + encode_uint(self.round, 4) + encode_uint(self.attempt, 4)


@dataclass(frozen=True, slots=True)
class MessageHeader:
    """What is written on a parcel.

    Attributes:
        exchange: what it belongs to.
        sender, receiver: the cards of both, and so their names, keys and incarnations.
        sealing_key: the public half of the key that was made for this parcel, X25519, 32 bytes.
        num_bytes: how long the file is.
        sha256: of the file, 32 bytes.
        sealed_sha256: of the file as it is sealed, 32 bytes.
        signature: the sender's, over "foedus/peers/v1/parcel" ‖ 0 ‖ all of that.
    """

    exchange: ExchangeId
    sender: PeerRecord
    receiver: PeerRecord
    sealing_key: bytes
    num_bytes: int
    sha256: bytes
    sealed_sha256: bytes
    signature: bytes = field(default=b"", repr=False)

    @property
    def num_sealed_bytes(self) -> int:
        """How long the sealed file is."""
        return ciphertext_size(self.num_bytes)

    def require_signed(self) -> None:
        """Check that the site of the sender's card has signed this.

        Raises:
            AccessDenied: it has not.
        """
        try:
            key = Ed25519PublicKey.from_public_bytes(self.sender.signing_key)
            key.verify(self.signature, _SIGNED + self._fields())
        except (InvalidSignature, ValueError):
            raise AccessDenied(f"a parcel in the name of {self.sender.site!r:.80} is not signed by it") from None

    def _fields(self) -> bytes:
        cards = self.sender.to_bytes() + self.receiver.to_bytes()
        sizes = self.sealing_key + encode_uint(self.num_bytes, 8)
        return self.exchange.to_bytes() + cards + sizes + self.sha256 + self.sealed_sha256

    def to_bytes(self) -> bytes:
        """exchange ‖ both cards ‖ sealing key 32 ‖ size 8 ‖ both digests 32 each ‖ signature 64."""
        return self._fields() + self.signature

    @staticmethod
    def from_bytes(data: bytes) -> MessageHeader:
        """Read what ``to_bytes`` wrote; no signature is checked yet.

        Raises:
            ProtocolError: it is no label.
        """
        try:
            reader = Reader(data, "a parcel's label")
            label = MessageHeader(
                exchange=ExchangeId(reader.text(), reader.number(4), reader.number(4)),
                sender=PeerRecord.read(reader),
                receiver=PeerRecord.read(reader),
                sealing_key=reader.take(KEY_BYTES),
                num_bytes=reader.number(8),
                sha256=reader.take(DIGEST_BYTES),
                sealed_sha256=reader.take(DIGEST_BYTES),
                signature=reader.take(SIGNATURE_BYTES),
            )
            reader.end()
        except SecureSumFailed as error:
            raise ProtocolError(str(error)) from None
        return label


def encrypt_file(
    file: BinaryIO,
    num_bytes: int,
    out: Callable[[bytes], object],
    *,
    exchange: ExchangeId,
    sender: PeerRecord,
    receiver: PeerRecord,
) -> MessageHeader:
    """Seal a file for another site.

    Args:
        file: read from where it stands.
        num_bytes: so much of it.
        out: takes the sealed file, chunk by chunk.
        exchange: what it belongs to.
        sender, receiver: the cards of both.

    Returns:
        Its label, which is to be signed.

    Raises:
        CorruptTransfer: the file ends too early.
        AccessDenied: the receiver's key is none.
    """
    private = generate_secret()
    label = MessageHeader(exchange, sender, receiver, public_key(private), num_bytes, sha256=b"", sealed_sha256=b"")
    content, whole = hashlib.sha256(), hashlib.sha256()

    def hashed_out(chunk: bytes) -> None:
        whole.update(chunk)
        out(chunk)

    sealer = StreamEncryptor(_envelope(label, private, receiver.exchange_key), hashed_out)
    sealer.write(b"")  # of an empty file there is a chunk too
    left = num_bytes
    while left:
        piece = file.read(min(left, CHUNK_BYTES))
        if not piece:
            raise CorruptTransfer(f"the file to be sent ends {left} bytes too early")
        content.update(piece)
        sealer.write(piece)
        left -= len(piece)
    return replace(label, sha256=content.digest(), sealed_sha256=whole.digest())


def decrypt_file(label: MessageHeader, file: BinaryIO, private: Secret, out: Callable[[bytes], object]) -> None:
    """Open a sealed file, of which the label's signature has been checked.

    Args:
        label: what is written on it.
        file: read from where it stands.
        private: the X25519 key whose public half is on the receiver's card.
        out: takes the file as it was, chunk by chunk; what it has taken is good only once this returns.

    Raises:
        CorruptTransfer: it is not what the label says, or sealed for somebody else.
    """
    content = hashlib.sha256()
    opener = StreamDecryptor(_envelope(label, private, label.sealing_key), file.read)
    for number_of_chunk in range(count_chunks(label.num_bytes)):
        chunk = opener.read_chunk()
        if chunk is None:
            raise CorruptTransfer(f"chunk {number_of_chunk} of a parcel of {label.sender.site!r} does not open")
        content.update(chunk.reveal_bytes())
        out(chunk.reveal_bytes())
    if content.digest() != label.sha256:
        raise CorruptTransfer(f"what {label.sender.site!r} has sent does not have the digest on its label")


def sign_header(key: Ed25519PrivateKey, label: MessageHeader) -> MessageHeader:
    """The same label, signed with the sender's key."""
    return replace(label, signature=key.sign(_SIGNED + label._fields()))


def _envelope(label: MessageHeader, private: Secret, public: bytes) -> Envelope:
    # Incarnations are bound by the signature alone, so that after a restart a parcel need not be sealed anew.
    sender, receiver = label.sender.id, label.receiver.id
    session = hashlib.sha256(_SEALED + label.exchange.to_bytes() + label.sealing_key).digest()
    try:
        agreed = agree(load_private_key(private), public)
    except SecureSumFailed as error:
        raise AccessDenied(f"a parcel cannot be sealed: {error}") from None
    key = derive(session, agreed, "parcel", sender, receiver)
    return Envelope(key, session, "parcel", sender, receiver, label.num_bytes)
