"""Signed peer records, by which sites learn each other's addresses and keys."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...errors import AccessDenied, ProtocolError, SecureSumFailed
from ..pki.identity import is_name
from ..secagg.abort import AbortCode, abort
from ..secagg.crypto.encoding import Reader, encode_text, encode_uint
from ..secagg.crypto.keys import KEY_BYTES, agree, generate_secret, load_private_key
from ..secagg.crypto.signing import SIGNATURE_BYTES, is_valid_signature, site_id

SERVER_NAME: Final = "@server"  # in the server's own record, as a committee member; not a valid site name
_LABEL: Final = b"foedus/peers/v1/card\0"


@dataclass(frozen=True, slots=True)
class PeerRecord:
    """A site's self-signed record of its name, address and public keys.

    The server distributes records but cannot forge them, because the signing key is on the operator-signed roster.

    Attributes:
        site: Name of the site.
        incarnation: Increases at every start of the site, and invalidates what was signed under earlier values.
        address: ``host:port`` for direct messages, or "" if the site is reachable only through the relay.
        signing_key: Ed25519 public key, 32 bytes.
        exchange_key: X25519 public key to which messages are encrypted, 32 bytes.
        signature: Signature over "foedus/peers/v1/card" ‖ 0 ‖ federation ‖ the fields above.
    """

    site: str
    incarnation: int
    address: str
    signing_key: bytes
    exchange_key: bytes
    signature: bytes = field(default=b"", repr=False)

    @property
    def id(self) -> bytes:
        """Site ID, as listed on the roster."""
        return site_id(self.signing_key)

    def require_signed(self, federation: str) -> None:
        """Verify the signature and the exchange key. The caller must check the signing key against the roster.

        Raises:
            AccessDenied: Either is invalid. An invalid exchange key would prevent masking for the site's whole group.
        """
        if not is_valid_signature(self.signing_key, self.signature, self._signed_bytes(federation)):
            raise AccessDenied(f"the peer record of {self.site!r:.80} is not signed with its own key")
        try:
            agree(load_private_key(generate_secret()), self.exchange_key)
        except SecureSumFailed as error:
            raise AccessDenied(f"the peer record of {self.site!r:.80} has an invalid exchange key: {error}") from None

    def _encode_fields(self) -> bytes:
        named = encode_text(self.site) + encode_uint(self.incarnation, 8) + encode_text(self.address)
        return named + self.signing_key + self.exchange_key

    def _signed_bytes(self, federation: str) -> bytes:
        return _LABEL + encode_text(federation) + self._encode_fields()

    def to_bytes(self) -> bytes:
        """Encode as site ‖ incarnation (8 bytes) ‖ address ‖ both keys ‖ signature (64). Text is length-prefixed."""
        return self._encode_fields() + self.signature

    @staticmethod
    def read(reader: Reader) -> PeerRecord:
        """Read one record from a longer message, or raise ``SecureSumFailed`` with code "bad-message"."""
        site = reader.text()
        if not is_name(site) and site != SERVER_NAME:
            raise abort(AbortCode.BAD_MESSAGE, f"a peer record has the invalid site name {site!r:.80}")
        return PeerRecord(
            site=site,
            incarnation=reader.number(8),
            address=reader.text(),
            signing_key=reader.take(KEY_BYTES),
            exchange_key=reader.take(KEY_BYTES),
            signature=reader.take(SIGNATURE_BYTES),
        )

    @staticmethod
    @lru_cache(maxsize=1024)
    def from_bytes(data: bytes) -> PeerRecord:
        """Parse a record without verifying it, or raise ``ProtocolError``. Cached, as records recur every round."""
        try:
            reader = Reader(data, "a peer record")
            record = PeerRecord.read(reader)
            reader.end()
        except SecureSumFailed as error:
            raise ProtocolError(str(error)) from None
        return record


def sign_peer_record(key: Ed25519PrivateKey, federation: str, record: PeerRecord) -> PeerRecord:
    """Return a copy of the record, signed with the private key for its ``signing_key``."""
    return replace(record, signature=key.sign(record._signed_bytes(federation)))
