"""Roster of the sites' Ed25519 keys (the protocol's PKI), signed by an operator key that the server does not hold."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....errors import ConfigError
from ..abort import AbortCode, abort
from .encoding import Reader, encode_list, encode_text, encode_uint
from .keys import KEY_BYTES, PROTOCOL
from .signing import SIGNATURE_BYTES, is_valid_signature, site_id


@dataclass(frozen=True, slots=True)
class Roster:
    """One version of a federation's list of sites.

    Attributes:
        federation: the federation's name.
        version: increases with each change. A site never accepts a version lower than one it has seen.
        public_keys: the sites' Ed25519 keys, distinct and sorted by site id.
        signature: the operator's, over "fl-sa/v1/roster" ‖ 0 ‖ SHA-256(fields).

    Raises:
        ConfigError: the keys are not in order, or not 32 bytes each.
    """

    federation: str
    version: int
    public_keys: tuple[bytes, ...]
    signature: bytes = field(default=b"", repr=False)

    def __post_init__(self) -> None:
        ids = [site_id(key) for key in self.public_keys]
        if any(len(key) != KEY_BYTES for key in self.public_keys) or ids != sorted(set(ids)):
            raise ConfigError("a roster must list Ed25519 keys of 32 bytes, each once, sorted by site id")

    @property
    def by_id(self) -> Mapping[bytes, bytes]:
        """Public keys by site id."""
        return {site_id(key): key for key in self.public_keys}

    @property
    def digest(self) -> bytes:
        """SHA-256 of the encoded roster, including the signature."""
        return hashlib.sha256(self.to_bytes()).digest()

    def _fields(self) -> bytes:
        return encode_text(self.federation) + encode_uint(self.version, 8) + encode_list(self.public_keys)

    def _signed_bytes(self) -> bytes:
        return PROTOCOL + b"roster\0" + hashlib.sha256(self._fields()).digest()

    def to_bytes(self) -> bytes:
        """Encode as federation ‖ version (8) ‖ count (4) ‖ keys (32 each) ‖ signature (64)."""
        return self._fields() + self.signature

    @staticmethod
    def from_bytes(data: bytes) -> Roster:
        """Decode a roster without verifying its signature. Raises SecureSumFailed("bad-message")."""
        reader = Reader(data, "a roster")
        federation, version = reader.text(), reader.number(8)
        keys = tuple(reader.take(KEY_BYTES) for _ in range(reader.count(KEY_BYTES)))
        signature = reader.take(SIGNATURE_BYTES)
        reader.end()
        try:
            return Roster(federation, version, keys, signature)
        except ConfigError as error:
            raise abort(AbortCode.BAD_MESSAGE, str(error)) from None

    def verify(self, operator_key: bytes, *, federation: str, at_least: int) -> None:
        """Check the operator's signature with the key pinned at enrolment.

        Raises:
            SecureSumFailed: "bad-signature"; "policy" for another federation, or a version below ``at_least``.
        """
        if not is_valid_signature(operator_key, self.signature, self._signed_bytes()):
            raise abort(
                AbortCode.BAD_SIGNATURE, "the roster of site keys is not signed by the roster key pinned at enrolment"
            )
        if self.federation != federation:
            raise abort(AbortCode.POLICY, f"the roster is for federation {self.federation!r}, expected {federation!r}")
        if self.version < at_least:
            reason = f"the roster has version {self.version}, but the newer version {at_least} has been seen"
            raise abort(AbortCode.POLICY, reason)


def create_roster(operator: Ed25519PrivateKey, federation: str, version: int, public_keys: tuple[bytes, ...]) -> Roster:
    """Sort the keys into a roster and sign it with the operator's key."""
    unsigned = Roster(federation, version, tuple(sorted(public_keys, key=site_id)))
    return Roster(federation, version, unsigned.public_keys, operator.sign(unsigned._signed_bytes()))
