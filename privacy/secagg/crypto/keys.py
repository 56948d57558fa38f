"""Key agreement, key derivation and sealing: X25519, HKDF-SHA256, AES-256-GCM."""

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
    """32 bytes from the operating system; also an X25519 private key."""
    return Secret(os.urandom(KEY_BYTES))


def load_private_key(private: Secret) -> X25519PrivateKey:
    """A private key ready for agreements; loading it costs more than one agreement."""
    return X25519PrivateKey.from_private_bytes(private.reveal_bytes())


def public_key(private: Secret) -> bytes:
    """The X25519 public key, 32 bytes, of a private one."""
    return load_private_key(private).public_key().public_bytes_raw()


def agree(private: X25519PrivateKey, public: bytes) -> Secret:
    """The X25519 secret of a pair.

    Raises:
        SecureSumFailed: "bad-key": a point of low order, with which the secret would be known to everybody.
    """
    try:
        shared = private.exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError:
        raise abort(AbortCode.BAD_KEY, "a public key is a point of low order") from None
    return Secret(shared)


def derive(sid: bytes, ikm: Secret, label: str, *ids: bytes) -> Secret:
    """HKDF-SHA256(salt = sid, info = "fl-sa/v1/" ‖ label ‖ ids), 32 bytes."""
    info = PROTOCOL + label.encode() + b"".join(ids)
    return Secret(HKDF(SHA256(), KEY_BYTES, sid, info).derive(ikm.reveal_bytes()))


def derive_pairwise_seed(sid: bytes, private: X25519PrivateKey, public: bytes, one: bytes, other: bytes) -> Secret:
    """The mask seed of two sites: the same from either side."""
    return derive(sid, agree(private, public), "mask", *sorted((one, other)))


def derive_self_seed(sid: bytes, seed: Secret, site: bytes) -> Secret:
    """The mask seed that only ``site`` knows until its seed is recovered."""
    return derive(sid, seed, "self", site)


def commit_to_seed(sid: bytes, site: bytes, seed: Secret) -> bytes:
    """What a site publishes of its seed, so that a seed recovered wrongly is noticed."""
    return hashlib.sha256(PROTOCOL + b"com" + sid + site + seed.reveal_bytes()).digest()


def encrypt(
    key: Secret, plain: bytes, *, sid: bytes, kind: str, sender: bytes, receiver: bytes, chunk: int = 0, chunks: int = 1
) -> bytes:
    """AES-256-GCM under a key that seals nothing else: one message, or each chunk of one.

    The nonce is the chunk's number. What is authenticated beside: sid ‖ kind ‖ sender ‖ receiver, and of several chunks
    their count in 4 bytes. So none can be dropped, repeated or moved.
    """
    nonce, beside = _bound(sid, kind, sender, receiver, chunk, chunks)
    return AESGCM(key.reveal_bytes()).encrypt(nonce, plain, beside)


def decrypt(
    key: Secret,
    sealed: bytes,
    *,
    sid: bytes,
    kind: str,
    sender: bytes,
    receiver: bytes,
    chunk: int = 0,
    chunks: int = 1,
) -> Secret | None:
    """What ``seal`` was given; None where key, bytes, addressees or the chunk's place are others."""
    nonce, beside = _bound(sid, kind, sender, receiver, chunk, chunks)
    try:
        return Secret(AESGCM(key.reveal_bytes()).decrypt(nonce, sealed, beside))
    except InvalidTag:
        return None


def _bound(sid: bytes, kind: str, sender: bytes, receiver: bytes, chunk: int, chunks: int) -> tuple[bytes, bytes]:
    count = encode_uint(chunks, 4) if chunks > 1 else b""
    return encode_uint(chunk, _NONCE_BYTES), sid + kind.encode() + sender + receiver + count
