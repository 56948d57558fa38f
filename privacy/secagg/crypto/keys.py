"""Key agreement, key derivation and authenticated encryption: X25519, HKDF-SHA256 and AES-256-GCM."""

from __future__ import annotations

import hashlib
import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from ...secrets import Secret
from ..abort import AbortCode, abort
from .encoding import encode_uint

PROTOCOL = b"fl-sa/v1/"
KEY_BYTES = 32
TAG_BYTES = 16
_NONCE_BYTES = 12


def generate_secret() -> Secret:
    """Return 32 random bytes from the operating system, usable as a seed or an X25519 private key."""
    return Secret(os.urandom(KEY_BYTES))


def load_private_key(private: Secret) -> X25519PrivateKey:
    """Load an X25519 private key. Reuse the result: loading costs more than a key agreement."""
    return X25519PrivateKey.from_private_bytes(private.reveal_bytes())


def public_key(private: Secret) -> bytes:
    """Return the 32-byte X25519 public key of a private key."""
    return load_private_key(private).public_key().public_bytes_raw()


def agree(private: X25519PrivateKey, public: bytes) -> Secret:
    """Compute the X25519 shared secret.

    Raises:
        SecureSumFailed: "bad-key" for a low-order point, which would make the secret predictable.
    """
    try:
        shared = private.exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError:
        raise abort(
            AbortCode.BAD_KEY, "an X25519 public key is unsafe for key agreement: it is a point of low order"
        ) from None
    return Secret(shared)


def derive(sid: bytes, ikm: Secret, label: str, *ids: bytes) -> Secret:
    """Derive 32 bytes as HKDF-SHA256(salt = session id, info = "fl-sa/v1/" ‖ label ‖ ids)."""
    info = PROTOCOL + label.encode() + b"".join(ids)
    return Secret(HKDF(SHA256(), KEY_BYTES, sid, info).derive(ikm.reveal_bytes()))


def derive_pairwise_seed(sid: bytes, private: X25519PrivateKey, public: bytes, one: bytes, other: bytes) -> Secret:
    """Derive the seed of a pairwise mask. Both sites obtain the same value."""
    return derive(sid, agree(private, public), "mask", *sorted((one, other)))


def derive_self_seed(sid: bytes, seed: Secret, site: bytes) -> Secret:
    """Derive the seed of a site's self mask, which only that site knows until ``seed`` is reconstructed."""
    return derive(sid, seed, "self", site)


def commit_to_seed(sid: bytes, site: bytes, seed: Secret) -> bytes:
    """Return a site's public commitment to its seed, which exposes an incorrect reconstruction."""
    return hashlib.sha256(PROTOCOL + b"com" + sid + site + seed.reveal_bytes()).digest()


def encrypt(
    key: Secret, plain: bytes, *, sid: bytes, kind: str, sender: bytes, receiver: bytes, chunk: int = 0, chunks: int = 1
) -> bytes:
    """Encrypt a message, or one chunk of it, with AES-256-GCM. The key must not be used for any other message.

    The nonce is the chunk index. The associated data is sid ‖ kind ‖ sender ‖ receiver, followed by the four-byte chunk
    count if there are several chunks. Chunks therefore cannot be dropped, repeated or reordered.
    """
    nonce, aad = _nonce_and_aad(sid, kind, sender, receiver, chunk, chunks)
    return AESGCM(key.reveal_bytes()).encrypt(nonce, plain, aad)


def decrypt(
    key: Secret,
    ciphertext: bytes,
    *,
    sid: bytes,
    kind: str,
    sender: bytes,
    receiver: bytes,
    chunk: int = 0,
    chunks: int = 1,
) -> Secret | None:
    """Decrypt the output of ``encrypt``. Return None if authentication fails."""
    nonce, aad = _nonce_and_aad(sid, kind, sender, receiver, chunk, chunks)
    try:
        return Secret(AESGCM(key.reveal_bytes()).decrypt(nonce, ciphertext, aad))
    except InvalidTag:
        return None


def _nonce_and_aad(
    sid: bytes, kind: str, sender: bytes, receiver: bytes, chunk: int, chunks: int
) -> tuple[bytes, bytes]:
    count = encode_uint(chunks, 4) if chunks > 1 else b""
    return encode_uint(chunk, _NONCE_BYTES), sid + kind.encode() + sender + receiver + count
