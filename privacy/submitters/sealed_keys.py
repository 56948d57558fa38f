"""A run's key, sealed to the Ed25519 keys on the roster. It travels in the submitter's signed statements.

The keys are converted to X25519, as in libsodium and age. Thormarker (2021) proves that one key can serve both uses.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Iterable, Sequence
from typing import Annotated, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from pydantic import Field

from ...core.configuration import Settings
from ...errors import SecureSumFailed
from ..secagg.crypto import keys
from ..secagg.crypto.signing import site_id
from ..secrets import Secret

_FIELD: Final = 2**255 - 19
_KIND: Final = "homomorphic-key"
Box = Annotated[str, Field(pattern=r"^[A-Za-z0-9+/]{107}=$")]  # an ephemeral public key and the encrypted key


class SealedKey(Settings):
    """A run's key for some sites.

    Attributes:
        sha256: The key's digest, which every later statement about the run must repeat.
        boxes: The sealed key, by hex site id.
    """

    sha256: Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
    boxes: dict[str, Box]


def seal_key(key: Secret, run: str, public_keys: Iterable[bytes]) -> SealedKey:
    """Seal a run's key to each of these Ed25519 public keys."""
    boxes = {}
    for public in public_keys:
        ephemeral, receiver = keys.generate_secret(), site_id(public)
        sender = keys.public_key(ephemeral)
        shared = keys.agree(keys.load_private_key(ephemeral), convert_public_key(public))
        wrapping = keys.derive(run.encode(), shared, _KIND, sender, public)
        sealed = keys.encrypt(
            wrapping, key.reveal_bytes(), sid=run.encode(), kind=_KIND, sender=sender, receiver=receiver
        )
        boxes[receiver.hex()] = base64.b64encode(sender + sealed).decode()
    return SealedKey(sha256=hash_key(key), boxes=boxes)


def open_key(chain: Sequence[SealedKey | None], run: str, signer: Ed25519PrivateKey) -> Secret | None:
    """Return the key that a run's first statement names, if that or a later one seals it to this site."""
    if not chain or (first := chain[0]) is None:
        return None
    public = signer.public_key().public_bytes_raw()
    receiver = site_id(public)
    for box in filter(None, (sealed.boxes.get(receiver.hex()) for sealed in chain if sealed)):
        data = base64.b64decode(box)
        sender, content = data[: keys.KEY_BYTES], data[keys.KEY_BYTES :]
        try:
            shared = keys.agree(keys.load_private_key(convert_private_key(signer)), sender)
        except SecureSumFailed:
            continue
        wrapping = keys.derive(run.encode(), shared, _KIND, sender, public)
        key = keys.decrypt(wrapping, content, sid=run.encode(), kind=_KIND, sender=sender, receiver=receiver)
        if key is not None and hash_key(key) == first.sha256:
            return key
    return None


def hash_key(key: Secret) -> str:
    """Return the public digest of a run's key."""
    return hashlib.sha256(b"foedus/homomorphic/v1/digest\0" + key.reveal_bytes()).hexdigest()


def convert_public_key(public: bytes) -> bytes:
    """Map an Ed25519 public key to X25519, by u = (1 + y) / (1 - y) of RFC 7748."""
    y = int.from_bytes(public, "little") % (1 << 255)
    return ((1 + y) * pow(1 - y, _FIELD - 2, _FIELD) % _FIELD).to_bytes(keys.KEY_BYTES, "little")


def convert_private_key(signer: Ed25519PrivateKey) -> Secret:
    """Return the scalar of an Ed25519 private key (RFC 8032), which is its X25519 private key."""
    return Secret(hashlib.sha512(signer.private_bytes_raw()).digest()[: keys.KEY_BYTES])
