"""Messages of robust secure aggregation. In a "deal", one site (the dealer) sends shares to the others (holders).

A dealer signs the digests of its encrypted shares, and the server forwards each share to its holder. The server
therefore cannot substitute a share, and a holder that cannot decrypt one knows that the dealer is at fault.

``sid`` is the session id. Shape suffixes: N dealers, A pairs of them, Z dealers of masks, S norm proofs, L elements.
Every decoder raises SecureSumFailed: "bad-message" on malformed input, "bad-list" on an invalid list.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ....errors import ProtocolError
from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES, Reader, encode_list, encode_uint
from ....privacy.secagg.crypto.keys import PROTOCOL
from ....privacy.secagg.crypto.signing import HEADER_BYTES, SIGNATURE_BYTES, Kind, SignedMessage
from ....privacy.secagg.crypto.stream_encryption import ciphertext_size
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ....privacy.secagg.protocol.messages import (
    Unmask,
    encode_signed_list,
    max_message_bytes,
    read_signed,
    require_sorted,
)
from ..parameters.share_thresholds import MAX_HOLDERS
from ..sharing.field import ELEMENT_BYTES, Elements, from_bytes, to_bytes
from ..sharing.gram import pair_count
from .share_sizes import SHARE_HEADER_BYTES, is_out_of_band, max_share_bytes, proof_width, shared_length

_WEIGHT_BYTES = 4

# Site messages that are followed by encrypted shares.
_KINDS_WITH_SHARES = frozenset({Kind.DEAL, Kind.AGREE})


def max_session_message_bytes(session: SessionDescriptor) -> int:
    """Return the session's size limit, to check before parsing any message other than an offer.

    The sketch mode adds n encrypted shares of 8 (2048 + n (n + 1) / 2 + 2) + 16 bytes, and n signed deals with n
    digests each, to the limit for masking. Norm proofs add 8 (128 (w + 1) + 1) + 36 bytes per site. The shares mode has
    ⌈d/K⌉ elements instead of 2048, or none if shares travel as files. Here n is the number of sites, d the update's
    length, K the packing factor and w the ``proof_width``.
    """
    longest = max_message_bytes(session.num_sites)
    if session.mode not in (Mode.SKETCH, Mode.SHARES):
        return longest
    columns = 0 if is_out_of_band(session) else -(-shared_length(session) // session.packing)
    return longest + max_share_bytes(session.num_sites, columns, proof_width(session))


def deal_bytes(num_members: int, num_elements: int) -> int:
    """Return the size of a Deal message with its encrypted shares, each of ``num_elements`` elements."""
    return share_offset(num_members, num_elements, num_members - 1) - SHARE_HEADER_BYTES


def share_offset(num_members: int, num_elements: int, place: int) -> int:
    """Return the byte offset, within a Deal message, of the ciphertext with index ``place``."""
    signed = HEADER_BYTES + DIGEST_BYTES + 4 + (num_members - 1) * (SITE_ID_BYTES + DIGEST_BYTES) + SIGNATURE_BYTES
    stride = SHARE_HEADER_BYTES + ciphertext_size(ELEMENT_BYTES * num_elements)
    return signed + 4 + place * stride + SHARE_HEADER_BYTES


@dataclass(frozen=True, slots=True)
class EncryptedShare:
    """A dealer's encrypted shares for one holder. ``other`` is the holder on upload and the dealer on delivery."""

    other: bytes
    ciphertext: bytes = field(repr=False)

    @property
    def digest(self) -> bytes:
        """SHA-256 of the ciphertext."""
        return hashlib.sha256(self.ciphertext).digest()

    def to_bytes(self) -> bytes:
        """Encode as id (16) ‖ length (4) ‖ ciphertext."""
        return self.other + encode_uint(len(self.ciphertext), 4) + self.ciphertext


def hash_shares(shares: Sequence[EncryptedShare]) -> dict[bytes, bytes]:
    """Return the digest of each encrypted share, keyed by ``other``."""
    return {share.other: share.digest for share in shares}


def read_shares(reader: Reader) -> tuple[EncryptedShare, ...]:
    """Read a list of encrypted shares, which must be sorted by ``other``."""
    count = reader.count(SITE_ID_BYTES + 4)
    if count > MAX_HOLDERS:
        raise abort(AbortCode.BAD_MESSAGE, f"received {count} encrypted shares, expected at most {MAX_HOLDERS}")
    found = tuple(EncryptedShare(reader.take(SITE_ID_BYTES), reader.take(reader.number(4))) for _ in range(count))
    require_sorted([share.other for share in found], "the list of encrypted shares")
    return found


@dataclass(frozen=True, slots=True)
class Deal:
    """Site to server: a view digest, and the digest of its encrypted share for each other survivor.

    In a DEAL message, ``view`` is the session view that fixed the survivors. In an AGREE message it is the digest of
    the agreed deals, and the shares are those of the norm proof, if there is one.
    """

    view: bytes
    digests: Mapping[bytes, bytes]

    def to_bytes(self) -> bytes:
        """Encode as view (32) ‖ sorted list of holder (16) ‖ SHA-256 of its share (32)."""
        return self.view + encode_list(holder + self.digests[holder] for holder in sorted(self.digests))

    @staticmethod
    def from_bytes(body: bytes) -> Deal:
        """Decode a message body."""
        reader = Reader(body, "a site's list of secret share digests")
        view, count = reader.take(DIGEST_BYTES), reader.count(SITE_ID_BYTES + DIGEST_BYTES)
        found = [(reader.take(SITE_ID_BYTES), reader.take(DIGEST_BYTES)) for _ in range(count)]
        reader.end()
        require_sorted([holder for holder, _ in found], "a site's list of secret share digests")
        return Deal(view, dict(found))


def hash_deals(sid: bytes, view: bytes, deals: Sequence[SignedMessage]) -> bytes:
    """Return the digest that holders agree on before responding: SHA-256("fl-sa/v1/deals" ‖ sid ‖ view ‖ deals).

    No dealer knew it when dealing, so it also serves as the challenge for checks of the deals.
    """
    return hashlib.sha256(PROTOCOL + b"deals" + sid + view + encode_signed_list(deals)).digest()


def hash_proofs(sid: bytes, agreement: bytes, proofs: Sequence[SignedMessage]) -> bytes:
    """Return the digest of the proofs: SHA-256("fl-sa/v1/proofs" ‖ sid ‖ agreement ‖ AGREE messages)."""
    return hashlib.sha256(PROTOCOL + b"proofs" + sid + agreement + encode_signed_list(proofs)).digest()


def hash_selection(sid: bytes, agreement: bytes, selection: Selection) -> bytes:
    """Return the digest that sites acknowledge: SHA-256("fl-sa/v1/select" ‖ sid ‖ agreement ‖ selection)."""
    return hashlib.sha256(PROTOCOL + b"select" + sid + agreement + selection.to_bytes()).digest()


def attach_shares(deal: SignedMessage, shares: Sequence[EncryptedShare]) -> bytes:
    """Encode a signed DEAL or AGREE message followed by its encrypted shares."""
    return deal.to_bytes() + encode_list(share.to_bytes() for share in shares)


def detach_shares(data: bytes) -> tuple[SignedMessage, tuple[EncryptedShare, ...]]:
    """Decode a site message and the encrypted shares that follow it, if its kind has any."""
    reader = Reader(data, "a site message")
    message = SignedMessage.read(reader)
    shares = read_shares(reader) if message.kind in _KINDS_WITH_SHARES else ()
    reader.end()
    return message, shares


@dataclass(frozen=True, slots=True)
class ShareDelivery:
    """Server to site: the signed agreements, and this site's encrypted shares (``boxes``) and proof shares."""

    agreements: tuple[SignedMessage, ...]
    boxes: tuple[EncryptedShare, ...]
    proofs: tuple[EncryptedShare, ...] = ()

    def to_bytes(self) -> bytes:
        """Encode as three lists."""
        shares, proofs = (encode_list(share.to_bytes() for share in items) for items in (self.boxes, self.proofs))
        return encode_signed_list(self.agreements) + shares + proofs

    @staticmethod
    def from_bytes(body: bytes, kind: Kind, sid: bytes) -> ShareDelivery:
        """Decode a message body whose agreements must be of the given kind."""
        reader = Reader(body, "the server's message of forwarded secret shares")
        found = ShareDelivery(read_signed(reader, kind, sid), read_shares(reader), read_shares(reader))
        reader.end()
        return found


@dataclass(frozen=True, slots=True, eq=False)
class Products:
    """Site to server: a holder's shares of the inner products and of the dealer checks.

    Attributes:
        products_A: the masked product of each pair of dealers.
        degrees_N: the degree check of each dealer.
        masks_Z: the zero-sum check of each mask dealer.
        short_S: the norm check of each dealer; empty without norm proofs.
    """

    products_A: Elements = field(repr=False)
    degrees_N: Elements = field(repr=False)
    masks_Z: Elements = field(repr=False)
    short_S: Elements = field(repr=False)

    def to_bytes(self) -> bytes:
        """Concatenate the arrays, with eight little-endian bytes per element."""
        return b"".join(to_bytes(part) for part in (self.products_A, self.degrees_N, self.masks_Z, self.short_S))

    @staticmethod
    def from_bytes(body: bytes, num_dealers: int, num_mask_dealers: int, num_proofs: int) -> Products:
        """Decode a message body."""
        reader = Reader(body, "a site's message of inner product shares")
        counts = (pair_count(num_dealers), num_dealers, num_mask_dealers, num_proofs)
        products_A, degrees_N, masks_Z, short_S = (read_elements(reader, count) for count in counts)
        reader.end()
        return Products(products_A, degrees_N, masks_Z, short_S)


def read_elements(reader: Reader, count: int) -> Elements:
    """Read ``count`` field elements."""
    try:
        return from_bytes(reader.take(ELEMENT_BYTES * count), count)
    except ProtocolError as error:
        raise abort(AbortCode.BAD_MESSAGE, str(error)) from None


@dataclass(frozen=True, slots=True)
class Selection:
    """Server to site: the sites whose vectors are summed, with their integer weights."""

    weights: Mapping[bytes, int]

    @property
    def sites(self) -> tuple[bytes, ...]:
        """Selected sites, sorted."""
        return tuple(sorted(self.weights))

    def to_bytes(self) -> bytes:
        """Encode as a sorted list of id (16) ‖ weight (4)."""
        return encode_list(site + encode_uint(self.weights[site], _WEIGHT_BYTES) for site in self.sites)

    @staticmethod
    def from_bytes(body: bytes) -> Selection:
        """Decode a message body."""
        reader = Reader(body, "the list of selected updates")
        count = reader.count(SITE_ID_BYTES + _WEIGHT_BYTES)
        found = [(reader.take(SITE_ID_BYTES), reader.number(_WEIGHT_BYTES)) for _ in range(count)]
        reader.end()
        require_sorted([site for site, _ in found], "the list of selected updates")
        return Selection(dict(found))


@dataclass(frozen=True, slots=True, eq=False)
class SumShares:
    """Site to server: its unmasking shares, and its share of the selected vectors' sum, concatenated by group."""

    unmask: Unmask
    sum_L: Elements = field(repr=False)

    def to_bytes(self) -> bytes:
        """Encode as the Unmask list ‖ eight bytes per element."""
        return self.unmask.to_bytes() + to_bytes(self.sum_L)

    @staticmethod
    def from_bytes(body: bytes, length: int) -> SumShares:
        """Decode a message body."""
        cut = max(0, len(body) - ELEMENT_BYTES * length)
        reader = Reader(body[cut:], "a site's message of aggregated shares")
        sum_L = read_elements(reader, length)
        return SumShares(Unmask.from_bytes(body[:cut]), sum_L)


@dataclass(frozen=True, slots=True)
class SumDigest:
    """Out-of-band form of ``SumShares``: the shares of the sums are uploaded as a file with this SHA-256."""

    unmask: Unmask
    sha256: bytes

    def to_bytes(self) -> bytes:
        """Encode as the Unmask list ‖ SHA-256 (32)."""
        return self.unmask.to_bytes() + self.sha256

    @staticmethod
    def from_bytes(body: bytes) -> SumDigest:
        """Decode a message body."""
        cut = max(0, len(body) - DIGEST_BYTES)
        reader = Reader(body[cut:], "a site's message of aggregated shares")
        return SumDigest(Unmask.from_bytes(body[:cut]), reader.take(DIGEST_BYTES))
