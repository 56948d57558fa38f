"""End-to-end encryption between two members of one job.

Each side sends one greeting: a fresh X25519 key, signed with its roster key together with the job's digest and both
positions. Each direction then has its own AES-256-GCM key, and a frame's nonce is its sequence number. A frame that is
altered, repeated, reordered or taken from another link therefore fails to decrypt, as does the frame after a lost one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from ....errors import ProtocolError, SecureSumFailed
from ...secagg.crypto.keys import KEY_BYTES, agree, derive, generate_secret, load_private_key

_LABEL: Final = b"foedus/committee/v1/link\0"
_NONCE_BYTES: Final = 12


class FrameCipher:
    """The cipher of one direction of a link. It counts frames, so one instance either encrypts or decrypts."""

    def __init__(self, key: bytes) -> None:
        self._cipher = AESGCM(key)
        self._count = 0

    def encrypt(self, plain: bytes) -> bytes:
        """Encrypt the next frame."""
        return self._cipher.encrypt(self._next_nonce(), plain, None)

    def decrypt(self, frame: bytes | memoryview) -> bytes:
        """Decrypt the next frame, or raise ProtocolError."""
        try:
            return self._cipher.decrypt(self._next_nonce(), frame, None)
        except InvalidTag:
            raise ProtocolError(f"frame {self._count} was altered, repeated or reordered") from None

    def _next_nonce(self) -> bytes:
        self._count += 1
        return self._count.to_bytes(_NONCE_BYTES)


@dataclass(frozen=True, slots=True)
class Handshake:
    """The key agreement of the member at ``position`` with the member at ``peer``. Use it for one link only."""

    job_digest: bytes
    position: int
    peer: int
    _key: X25519PrivateKey = field(default_factory=lambda: load_private_key(generate_secret()), init=False, repr=False)

    def greet(self, signer: Ed25519PrivateKey) -> bytes:
        """Return this member's greeting: its ephemeral key (32 bytes) and a signature (64)."""
        key = self._key.public_key().public_bytes_raw()
        return key + signer.sign(self._signed_bytes(self.position, self.peer, key))

    def accept(self, greeting: bytes, signing_key: bytes) -> tuple[FrameCipher, FrameCipher]:
        """Verify the peer's greeting against its roster key, and return the ciphers for sending and for receiving.

        Raises:
            ProtocolError: The peer did not sign the greeting for this job and link, or its key is unsafe.
        """
        ours, theirs = self._key.public_key().public_bytes_raw(), greeting[:KEY_BYTES]
        try:
            signed = self._signed_bytes(self.peer, self.position, theirs)
            Ed25519PublicKey.from_public_bytes(signing_key).verify(greeting[KEY_BYTES:], signed)
            shared = agree(self._key, theirs)
        except (InvalidSignature, SecureSumFailed, ValueError):
            raise ProtocolError("the handshake is invalid, or is not signed for this job") from None

        def derive_cipher(sender: int, receiver: int, keys: bytes) -> FrameCipher:
            key = derive(self.job_digest, shared, "committee/link", bytes((sender, receiver)), keys)
            return FrameCipher(key.reveal_bytes())

        return (
            derive_cipher(self.position, self.peer, ours + theirs),
            derive_cipher(self.peer, self.position, theirs + ours),
        )

    def _signed_bytes(self, sender: int, receiver: int, key: bytes) -> bytes:
        return _LABEL + self.job_digest + bytes((sender, receiver)) + key
