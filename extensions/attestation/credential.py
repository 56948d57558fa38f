"""``TPM2_MakeCredential`` in software (TPM 2.0 Library, Part 1, "Credential Protection")."""

from __future__ import annotations

import hmac
import os

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms

try:
    from cryptography.hazmat.decrepit.ciphers.modes import CFB
except ImportError:  # older versions of cryptography
    from cryptography.hazmat.primitives.ciphers.modes import CFB


def make_credential(endorsement_key: rsa.RSAPublicKey, key_name: bytes, secret: bytes) -> bytes:
    """Encrypt a secret so that a TPM reveals it only if it holds both the endorsement key and the named key.

    The endorsement key must follow the TCG's default template, with SHA-256 and AES-128. The result is a
    ``TPM2B_ID_OBJECT`` followed by a ``TPM2B_ENCRYPTED_SECRET``.
    """
    seed = os.urandom(32)
    oaep = padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), label=b"IDENTITY\0")
    encryptor = Cipher(algorithms.AES(_derive(seed, b"STORAGE", key_name, 128)), CFB(bytes(16))).encryptor()
    encrypted = encryptor.update(_with_size(secret)) + encryptor.finalize()
    integrity = hmac.digest(_derive(seed, b"INTEGRITY", b"", 256), encrypted + key_name, "sha256")
    return _with_size(_with_size(integrity) + encrypted) + _with_size(endorsement_key.encrypt(seed, oaep))


def _derive(seed: bytes, label: bytes, context: bytes, num_bits: int) -> bytes:
    """Compute the specification's KDFa for at most 256 bits."""
    message = (1).to_bytes(4) + label + b"\0" + context + num_bits.to_bytes(4)
    return hmac.digest(seed, message, "sha256")[: num_bits // 8]


def _with_size(data: bytes) -> bytes:
    return len(data).to_bytes(2) + data
