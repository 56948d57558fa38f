"""End-to-end encryption and signing of the files that sites send to each other.

Each message is encrypted to the receiver's exchange key (ephemeral X25519, HKDF, chunked AES-256-GCM), and its header
is signed with the sender's roster key. A relay sees the header: sender, receiver, exchange, size and plaintext digest.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import BinaryIO, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...errors import AccessDenied, CorruptTransfer, ProtocolError, SecureSumFailed
from ..secagg.crypto.encoding import DIGEST_BYTES, Reader, encode_text, encode_uint
from ..secagg.crypto.keys import KEY_BYTES, agree, derive, generate_secret, load_private_key, public_key
from ..secagg.crypto.signing import SIGNATURE_BYTES, is_valid_signature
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

_SIGNED: Final = b"foedus/peers/v1/parcel\0"  # domain separation prefix of header signatures
_SEALED: Final = b"foedus/peers/v1/sealed\0"  # domain separation prefix of encryption keys


@dataclass(frozen=True, slots=True, order=True)
class ExchangeId:
    """Identifier of one attempt at a round. A site sends each peer at most one message in it."""

    run: str
    round: int
    attempt: int = 1

    def __str__(self) -> str:
        return f"run {self.run}, round {self.round}, attempt {self.attempt}"

    def to_bytes(self) -> bytes:
        """Encode as run ‖ round (4 bytes) ‖ attempt (4)."""
        return encode_text(self.run) + encode_uint(self.round, 4) + encode_uint(self.attempt, 4)


@dataclass(frozen=True, slots=True)
class MessageHeader:
    """Signed, unencrypted header of a peer message.

    Attributes:
        exchange: The exchange that the message belongs to.
        sender, receiver: Peer records, which bind the sites' names, keys and incarnations (start counters).
        sealing_key: Ephemeral X25519 public key, 32 bytes.
        num_bytes: Length of the plaintext.
        sha256: Digest of the plaintext.
        sealed_sha256: Digest of the ciphertext.
        signature: The sender's signature over "foedus/peers/v1/parcel" ‖ 0 ‖ the fields above.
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
        """Length of the ciphertext."""
        return ciphertext_size(self.num_bytes)

    def require_signed(self) -> None:
        """Raise ``AccessDenied`` unless the header is signed with the key in the sender's record."""
        if not is_valid_signature(self.sender.signing_key, self.signature, _SIGNED + self._encode_fields()):
            raise AccessDenied(f"a peer message from {self.sender.site!r:.80} is not signed by that site")

    def _encode_fields(self) -> bytes:
        records = self.sender.to_bytes() + self.receiver.to_bytes()
        sizes = self.sealing_key + encode_uint(self.num_bytes, 8)
        return self.exchange.to_bytes() + records + sizes + self.sha256 + self.sealed_sha256

    def to_bytes(self) -> bytes:
        """Encode as exchange ‖ both records ‖ ephemeral key (32 bytes) ‖ size (8) ‖ both digests ‖ signature (64)."""
        return self._encode_fields() + self.signature

    @staticmethod
    def from_bytes(data: bytes) -> MessageHeader:
        """Parse a header without verifying any signature, or raise ``ProtocolError`` if it is malformed."""
        try:
            reader = Reader(data, "a peer message header")
            header = MessageHeader(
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
        return header


def encrypt_file(
    file: BinaryIO,
    num_bytes: int,
    out: Callable[[bytes], object],
    *,
    exchange: ExchangeId,
    sender: PeerRecord,
    receiver: PeerRecord,
) -> MessageHeader:
    """Encrypt a file for another site, and return the unsigned header.

    Reads ``num_bytes`` from the file's current position and passes each ciphertext chunk to ``out``.

    Raises:
        CorruptTransfer: The file is too short.
        AccessDenied: The receiver's exchange key is invalid.
    """
    private = generate_secret()
    header = MessageHeader(exchange, sender, receiver, public_key(private), num_bytes, sha256=b"", sealed_sha256=b"")
    plain_hash, cipher_hash = hashlib.sha256(), hashlib.sha256()

    def hashed_out(chunk: bytes) -> None:
        cipher_hash.update(chunk)
        out(chunk)

    sealer = StreamEncryptor(_derive_envelope(header, private, receiver.exchange_key), hashed_out)
    sealer.write(b"")  # an empty file also has one chunk
    left = num_bytes
    while left:
        data = file.read(min(left, CHUNK_BYTES))
        if not data:
            raise CorruptTransfer(f"the file to be sent ends {left} bytes too early")
        plain_hash.update(data)
        sealer.write(data)
        left -= len(data)
    return replace(header, sha256=plain_hash.digest(), sealed_sha256=cipher_hash.digest())


def decrypt_file(label: MessageHeader, file: BinaryIO, private: Secret, out: Callable[[bytes], object]) -> None:
    """Decrypt a peer message.

    Args:
        label: The message header, whose signature the caller has verified.
        file: The ciphertext, read from the current position.
        private: X25519 private key for the receiver's exchange key.
        out: Receives each plaintext chunk. The output must not be used until this function returns.

    Raises:
        CorruptTransfer: The message does not match its header, or was encrypted for another site.
    """
    plain_hash = hashlib.sha256()
    opener = StreamDecryptor(_derive_envelope(label, private, label.sealing_key), file.read)
    for index in range(count_chunks(label.num_bytes)):
        chunk = opener.read_chunk()
        if chunk is None:
            raise CorruptTransfer(f"chunk {index} of a message from {label.sender.site!r} cannot be decrypted")
        plain_hash.update(chunk.reveal_bytes())
        out(chunk.reveal_bytes())
    if plain_hash.digest() != label.sha256:
        raise CorruptTransfer(f"the message from {label.sender.site!r} does not have the digest in its header")


def sign_header(key: Ed25519PrivateKey, label: MessageHeader) -> MessageHeader:
    """Return a copy of the header, signed with the sender's key."""
    return replace(label, signature=key.sign(_SIGNED + label._encode_fields()))


def _derive_envelope(header: MessageHeader, private: Secret, public: bytes) -> Envelope:
    # Only the signature binds the incarnations, so a message need not be encrypted again after a restart.
    sender, receiver = header.sender.id, header.receiver.id
    session = hashlib.sha256(_SEALED + header.exchange.to_bytes() + header.sealing_key).digest()
    try:
        shared = agree(load_private_key(private), public)
    except SecureSumFailed as error:
        raise AccessDenied(f"key agreement for a peer message failed: {error}") from None
    key = derive(session, shared, "parcel", sender, receiver)
    return Envelope(key, session, "parcel", sender, receiver, header.num_bytes)
