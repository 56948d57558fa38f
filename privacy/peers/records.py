"""A site's card for other sites: its name, where it can be dialled and its keys, signed by itself."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Final

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from ...errors import AccessDenied, ProtocolError, SecureSumFailed
from ..pki.identity import is_name
from ..secagg.abort import AbortCode, abort
from ..secagg.crypto.encoding import Reader, encode_text, encode_uint
from ..secagg.crypto.keys import KEY_BYTES, agree, generate_secret, load_private_key
from ..secagg.crypto.signing import SIGNATURE_BYTES, site_id

_LABEL: Final = b"foedus/peers/v1/card\0"


@dataclass(frozen=True, slots=True)
class PeerRecord:
    """What other sites must know of a site to exchange models with it.

    The server hands cards on. It can neither make nor change one: the signing key is on the roster, which the operator
    has signed.

    Attributes:
        site: its name.
        incarnation: grows whenever the site starts; what was signed under an earlier one counts no more.
        address: ``host:port`` where it takes parcels; "" where it does not listen, and is reached through the relay.
        signing_key: Ed25519, 32 bytes.
        exchange_key: X25519, 32 bytes: what is for this site is sealed to it.
        signature: Ed25519 over "foedus/peers/v1/card" ‖ 0 ‖ federation ‖ the fields above.
    """

    site: str
    incarnation: int
    address: str
    signing_key: bytes
    exchange_key: bytes
    signature: bytes = field(default=b"", repr=False)

    @property
    def id(self) -> bytes:
        """The site's id, as the roster has it."""
        return site_id(self.signing_key)

    def require_signed(self, federation: str) -> None:
        """Check the card's signature, and that something can be sealed to it; whose key that is, the roster says.

        Raises:
            AccessDenied: it is wrong, or the exchange key is none: no masks can be made with that, so that a site could
                keep all others of its group out of a round.
        """
        try:
            Ed25519PublicKey.from_public_bytes(self.signing_key).verify(self.signature, self._signed_bytes(federation))
        except (InvalidSignature, ValueError):
            raise AccessDenied(f"the card of {self.site!r:.80} is not signed with the key on it") from None
        try:
            agree(load_private_key(generate_secret()), self.exchange_key)
        except SecureSumFailed as error:
            raise AccessDenied(f"the card of {self.site!r:.80} has no key to seal to: {error}") from None

    def _fields(self) -> bytes:
        named = encode_text(self.site) + encode_uint(self.incarnation, 8) + encode_text(self.address)
        return named + self.signing_key + self.exchange_key

    def _signed_bytes(self, federation: str) -> bytes:
        return _LABEL + encode_text(federation) + self._fields()

    def to_bytes(self) -> bytes:
        """site ‖ incarnation 8 ‖ address ‖ signing key 32 ‖ exchange key 32 ‖ signature 64; a text after its length."""
        return self._fields() + self.signature

    @staticmethod
    def read(reader: Reader) -> PeerRecord:
        """Read one that others may follow.

        Raises:
            SecureSumFailed: "bad-message".
        """
        site = reader.text()
        if not is_name(site):
            raise abort(AbortCode.BAD_MESSAGE, f"a card names the site {site!r:.80}, which is no site's name")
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
        """Read what ``to_bytes`` wrote; the signature is not checked yet. The same cards come in every round.

        Raises:
            ProtocolError: it is no card.
        """
        try:
            reader = Reader(data, "a site's card")
            card = PeerRecord.read(reader)
            reader.end()
        except SecureSumFailed as error:
            raise ProtocolError(str(error)) from None
        return card


def sign_peer_record(key: Ed25519PrivateKey, federation: str, card: PeerRecord) -> PeerRecord:
    """The same card, signed with the key whose public half is on it."""
    return replace(card, signature=key.sign(card._signed_bytes(federation)))
