"""Messages of the masking protocol and their encoding. Site messages are signed; server messages are only framed.

A dealer sends encrypted (``sealed``) Shamir shares to holders. ``sid`` is the session id; field sizes are in bytes.
Every decoder raises SecureSumFailed("bad-message") on malformed input.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import IntEnum

from ...secrets import Secret
from ..abort import AbortCode, abort
from ..crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES, Reader, encode_list, encode_uint
from ..crypto.keys import KEY_BYTES, TAG_BYTES
from ..crypto.shamir import SHARE_BYTES
from ..crypto.signing import HEADER_BYTES, KINDS, SIGNATURE_BYTES, Kind, SignedMessage

ENCRYPTED_PAIR_BYTES = 2 * SHARE_BYTES + TAG_BYTES
KEYS_BYTES = 2 * KEY_BYTES + DIGEST_BYTES
_FRAME_BYTES = 1 + DIGEST_BYTES
_ENTRY_BYTES = HEADER_BYTES + KEYS_BYTES + SIGNATURE_BYTES  # the longest entry of any list
MAX_ROSTER_BYTES = 1 << 20


def max_message_bytes(num_sites: int) -> int:
    """Return the size limit to check before parsing any message other than an offer.

    The limit is twice the valid size, so that a list with an extra site is parsed and rejected with a precise reason.
    """
    return HEADER_BYTES + SIGNATURE_BYTES + 8 + 2 * num_sites * _ENTRY_BYTES


def frame(kind: Kind, sid: bytes, body: bytes) -> bytes:
    """Encode a server message as kind (1) ‖ sid (32) ‖ body."""
    return encode_uint(kind, 1) + sid + body


def unframe(data: bytes) -> tuple[Kind, bytes, bytes]:
    """Split a server message into kind, sid and body."""
    reader = Reader(data[:_FRAME_BYTES], "a secure aggregation message from the server")
    code, sid = reader.number(1), reader.take(DIGEST_BYTES)
    if code not in KINDS:
        raise abort(AbortCode.BAD_MESSAGE, f"unknown secure aggregation message kind {code}")
    return Kind(code), sid, data[_FRAME_BYTES:]


@dataclass(frozen=True, slots=True)
class Offer:
    """Server to site: the session descriptor and the roster, kept as bytes so that they hash as sent."""

    descriptor: bytes
    roster: bytes

    def to_bytes(self) -> bytes:
        """Encode each part with a four-byte length prefix."""
        return b"".join(encode_uint(len(part), 4) + part for part in (self.descriptor, self.roster))

    @staticmethod
    def from_bytes(body: bytes) -> Offer:
        """Decode a message body."""
        reader = Reader(body, "the server's secure aggregation offer")
        descriptor = reader.take(reader.number(4))
        roster = reader.take(reader.number(4))
        reader.end()
        if len(roster) > MAX_ROSTER_BYTES:
            raise abort(
                AbortCode.BAD_MESSAGE, f"the roster has {len(roster)} bytes, expected at most {MAX_ROSTER_BYTES}"
            )
        return Offer(descriptor, roster)


@dataclass(frozen=True, slots=True)
class Keys:
    """Site to server: X25519 keys for share encryption and pairwise masks, and a commitment to its self-mask seed."""

    seal_key: bytes
    mask_key: bytes
    commitment: bytes

    def to_bytes(self) -> bytes:
        """Concatenate the three 32-byte fields."""
        return self.seal_key + self.mask_key + self.commitment

    @staticmethod
    def from_bytes(body: bytes) -> Keys:
        """Decode a message body."""
        reader = Reader(body, "a site's public key message")
        found = Keys(reader.take(KEY_BYTES), reader.take(KEY_BYTES), reader.take(DIGEST_BYTES))
        reader.end()
        return found


@dataclass(frozen=True, slots=True)
class EncryptedPair:
    """Encrypted shares of a dealer's two secrets. ``other`` is the holder on upload and the dealer on delivery."""

    other: bytes
    ciphertext: bytes = field(repr=False)

    def to_bytes(self) -> bytes:
        """Encode as id (16) ‖ ciphertext (82)."""
        return self.other + self.ciphertext

    @staticmethod
    def read(reader: Reader) -> EncryptedPair:
        """Read the next list entry."""
        return EncryptedPair(reader.take(SITE_ID_BYTES), reader.take(ENCRYPTED_PAIR_BYTES))


@dataclass(frozen=True, slots=True)
class Shares:
    """Site to server: encrypted shares of its self-mask seed and mask key for each neighbour, sorted by holder."""

    sealed: tuple[EncryptedPair, ...]

    def to_bytes(self) -> bytes:
        """Encode as a list."""
        return encode_list(item.to_bytes() for item in self.sealed)

    @staticmethod
    def from_bytes(body: bytes) -> Shares:
        """Decode a message body."""
        reader = Reader(body, "a site's message of secret shares")
        pairs = _read_pairs(reader)
        reader.end()
        return Shares(pairs)


@dataclass(frozen=True, slots=True)
class Deliver:
    """Server to site: the sorted dealers, and the encrypted shares addressed to this site."""

    dealers: tuple[bytes, ...]
    sealed: tuple[EncryptedPair, ...]

    def to_bytes(self) -> bytes:
        """Encode as two lists."""
        return encode_list(self.dealers) + encode_list(item.to_bytes() for item in self.sealed)

    @staticmethod
    def from_bytes(body: bytes) -> Deliver:
        """Decode a message body."""
        reader = Reader(body, "the server's message of forwarded secret shares")
        dealers = _read_ids(reader)
        pairs = _read_pairs(reader)
        reader.end()
        return Deliver(dealers, pairs)


@dataclass(frozen=True, slots=True)
class Complaint:
    """Site to server: the sorted dealers whose shares failed to decrypt or were invalid."""

    dealers: tuple[bytes, ...]

    def to_bytes(self) -> bytes:
        """Encode as a list."""
        return encode_list(self.dealers)

    @staticmethod
    def from_bytes(body: bytes) -> Complaint:
        """Decode a message body."""
        reader = Reader(body, "a report of invalid secret shares")
        dealers = _read_ids(reader)
        reader.end()
        return Complaint(dealers)


class SecretKind(IntEnum):
    """Secret that a share belongs to: the self-mask seed, or the private key behind the pairwise masks."""

    SEED = 1
    MASK_KEY = 2


@dataclass(frozen=True, slots=True)
class RevealedShare:
    """A share of one of ``owner``'s secrets, revealed by its holder for unmasking."""

    owner: bytes
    which: SecretKind
    share: Secret

    def to_bytes(self) -> bytes:
        """Encode as id (16) ‖ secret kind (1) ‖ share (33)."""
        return self.owner + encode_uint(self.which, 1) + self.share.reveal_bytes()


@dataclass(frozen=True, slots=True)
class Unmask:
    """Site to server: one share for each dealer whose shares it holds, sorted by dealer."""

    shares: tuple[RevealedShare, ...]

    def to_bytes(self) -> bytes:
        """Encode as a list."""
        return encode_list(item.to_bytes() for item in self.shares)

    @staticmethod
    def from_bytes(body: bytes) -> Unmask:
        """Decode a message body."""
        reader = Reader(body, "an unmask message")
        shares, kinds = [], {kind.value: kind for kind in SecretKind}
        for _ in range(reader.count(SITE_ID_BYTES + 1 + SHARE_BYTES)):
            owner, which = reader.take(SITE_ID_BYTES), reader.number(1)
            if which not in kinds:
                raise abort(
                    AbortCode.BAD_MESSAGE, f"an unmask message has a share of an unknown secret of kind {which}"
                )
            shares.append(RevealedShare(owner, kinds[which], Secret(reader.take(SHARE_BYTES))))
        reader.end()
        return Unmask(tuple(shares))


def encode_signed_list(messages: Sequence[SignedMessage]) -> bytes:
    """Encode the sites' signed messages as the body of a key, survivor or acknowledgement list."""
    return encode_list(message.to_bytes() for message in messages)


def read_signed_list(body: bytes, kind: Kind, sid: bytes) -> tuple[SignedMessage, ...]:
    """Decode a message list. Abort with "bad-list" unless kind and sid match and senders are sorted and distinct."""
    found = read_messages(body, f"a list of {kind.label} messages")
    if any(message.kind is not kind or message.sid != sid for message in found):
        raise abort(AbortCode.BAD_LIST, f"the list of {kind.label} messages holds one of another kind or session")
    require_sorted([message.sender for message in found], f"the list of {kind.label} messages")
    return found


def read_messages(body: bytes, what: str) -> tuple[SignedMessage, ...]:
    """Decode a list of signed messages without checking their kind, session or order."""
    reader = Reader(body, what)
    found = tuple(SignedMessage.read(reader) for _ in range(reader.count(HEADER_BYTES + SIGNATURE_BYTES)))
    reader.end()
    return found


def require_sorted(ids: Sequence[bytes], what: str) -> None:
    """Raise SecureSumFailed("bad-list") unless the ids are sorted and distinct."""
    if list(ids) != sorted(set(ids)):
        duplicates = sorted(site for site, times in Counter(ids).items() if times > 1)
        raise abort(AbortCode.BAD_LIST, f"{what} is not sorted, or names a site twice", duplicates)


def _read_ids(reader: Reader) -> tuple[bytes, ...]:
    return tuple(reader.take(SITE_ID_BYTES) for _ in range(reader.count(SITE_ID_BYTES)))


def _read_pairs(reader: Reader) -> tuple[EncryptedPair, ...]:
    return tuple(EncryptedPair.read(reader) for _ in range(reader.count(SITE_ID_BYTES + ENCRYPTED_PAIR_BYTES)))
