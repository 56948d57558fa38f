"""Server state machine of Byzantine-robust secure aggregation (``protection = "sketch"`` or ``"shares"``).

In sketch mode, a robust rule selects updates between masking and unmasking. In shares mode nothing is masked: sites
secret-share their full updates directly after the key exchange.
A dealer sends its shares (a "deal") to holders, as a file ("out of band") if large. ``strict`` adds norm proofs.

Like ``MaskingServer``, the state can be rebuilt by replaying messages and phase ends. This requires a deterministic
rule, and private randomness that is derived from a stored secret.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from ....errors import SecureSumFailed
from ....privacy.secagg.abort import AbortCode, Rejection, abort, to_rejection
from ....privacy.secagg.crypto.encoding import encode_list
from ....privacy.secagg.crypto.keys import derive
from ....privacy.secagg.crypto.prg import stream
from ....privacy.secagg.crypto.roster import Roster
from ....privacy.secagg.crypto.signing import Kind, SignedMessage
from ....privacy.secagg.crypto.stream_encryption import ciphertext_size
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ....privacy.secagg.protocol.checks import require_enough, view_digest
from ....privacy.secagg.protocol.messages import encode_signed_list, frame
from ....privacy.secagg.server.state_machine import MaskingPhase, MaskingServer, SessionInbox
from ....privacy.secrets import Secret
from ..parameters.share_thresholds import answers_needed
from ..parameters.sketch import sketch_shift, update_norm_bound
from ..protocol.dealing import SharingScheme, build_scheme
from ..protocol.selected_groups import assign_selected_groups, require_effective_size
from ..protocol.share_messages import (
    Deal,
    EncryptedShare,
    Products,
    Selection,
    ShareDelivery,
    SumDigest,
    SumShares,
    deal_bytes,
    detach_shares,
    hash_deals,
    hash_proofs,
    hash_selection,
    max_session_message_bytes,
    share_offset,
)
from ..protocol.share_sizes import is_out_of_band, proof_elements
from ..sharing.field import ELEMENT_BYTES
from ..sharing.sums import ColumnReader, make_column_reader
from .share_files import ShareInfo
from .share_verification import Candidates, verify_products

# Selects the sites to sum, with integer weights in shares mode. Must be a pure function of its argument.
SelectionRule: TypeAlias = Callable[[Candidates], Collection[bytes] | Mapping[bytes, int]]

# First bytes of the messages that the masking state machine handles.
_MASKING_KINDS = frozenset(bytes([kind]) for kind in (Kind.KEYS, Kind.SHARES, Kind.COMPLAINT, Kind.MASKED, Kind.ACK))


@dataclass(frozen=True, slots=True)
class ShareLocation:
    """Byte range of an encrypted share within its dealer's file."""

    dealer: bytes
    offset: int
    num_bytes: int


@dataclass(slots=True)
class SharingServer:
    """Server state of one session in sketch or shares mode, with the interface of ``MaskingServer``.

    Acknowledgements are rejected until there is a selection, because they would confirm the full survivor list. After
    the last phase, ``share_reconstruction`` computes the sum.

    Attributes:
        secret: 32 random bytes from the operating system, drawn once and stored with the session.
        choose: the selection rule.
        masks: the underlying masking state machine.
        survivors, view: the sites that sent masked updates (in shares mode, keys), and the digest of that view.
        deals, products, sums: the sites' messages, by sender.
        candidates: the rule's input and the rejected dealers, once the products are decoded.
        weights: the weight of each selected update.
        groups: the sites in each sum; a single group unless the selected sites are grouped.

    Raises:
        ConfigError: a participant is not in the roster.
    """

    descriptor: SessionDescriptor
    roster: Roster
    secret: Secret
    choose: SelectionRule = field(repr=False)
    masks: MaskingServer = field(init=False)
    deals: dict[bytes, SignedMessage] = field(default_factory=dict)
    products: dict[bytes, Products] = field(default_factory=dict)
    sums: dict[bytes, ColumnReader] = field(default_factory=dict, repr=False)
    survivors: tuple[bytes, ...] = ()
    view: bytes = b""
    candidates: Candidates | None = None
    weights: Mapping[bytes, int] = field(default_factory=dict)
    groups: tuple[tuple[bytes, ...], ...] = ()
    _shares: dict[tuple[bytes, Kind], dict[bytes, EncryptedShare]] = field(default_factory=dict, repr=False)
    _inbox: SessionInbox = field(init=False)
    _sharing_phase: MaskingPhase | None = None
    _expected: frozenset[bytes] = frozenset()
    _agreement: bytes = b""
    _challenge: bytes = b""

    def __post_init__(self) -> None:
        self.masks = MaskingServer(self.descriptor, self.roster)
        keys = self.roster.by_id
        self._inbox = SessionInbox(self.descriptor.sid, {site: keys[site] for site in self.descriptor.participants})

    @property
    def phase(self) -> MaskingPhase:
        """Current phase."""
        return self._sharing_phase or (MaskingPhase.SUMS if self.revealing else self.masks.phase)

    @property
    def revealing(self) -> bool:
        """Whether sites may have revealed shares, after which the round must not be retried."""
        return self.masks.revealing

    @property
    def waiting(self) -> frozenset[bytes]:
        """Sites that have yet to respond in this phase."""
        if self.phase is self.masks.phase:
            return self.masks.waiting
        return self._expected - self._inbox.senders(Kind(self.phase))

    @property
    def selected(self) -> tuple[bytes, ...]:
        """Selected sites, sorted."""
        return tuple(sorted(self.weights))

    @property
    def contributors(self) -> frozenset[bytes]:
        """Sites whose masked or shared updates have arrived."""
        if self.descriptor.mode is Mode.SHARES:
            return self._inbox.senders(Kind.DEAL)
        return frozenset(self.survivors or self.masks.masked)

    def deal_bytes(self, site: bytes) -> int:
        """Return the size of a survivor's Deal message, including its encrypted shares."""
        return deal_bytes(len(self.survivors), self.dealing.num_elements(site))

    @property
    def sum_bytes(self) -> int:
        """Size of the file with a holder's shares of the sums. Valid after the selection."""
        return ELEMENT_BYTES * self.dealing.columns * len(self.groups)

    def locate_share(self, holder: bytes, sha256: bytes) -> ShareLocation | None:
        """Locate an out-of-band share. Return None unless it is for this holder and the holder's products are due."""
        if not is_out_of_band(self.descriptor) or self.phase is not MaskingPhase.PRODUCTS or holder not in self.waiting:
            return None
        for dealer, deal in self.deals.items():
            digests = Deal.from_bytes(deal.body).digests
            if digests.get(holder) == sha256:
                count, index = self.dealing.num_elements(dealer), sorted(digests).index(holder)
                offset = share_offset(len(self.survivors), count, index)
                return ShareLocation(dealer, offset, ciphertext_size(ELEMENT_BYTES * count))
        return None

    @property
    def dealing(self) -> SharingScheme:
        """Sharing scheme of the survivors. Raises SecureSumFailed("too-few") if there are not enough."""
        return build_scheme(self.descriptor, self.survivors)

    @property
    def out_of_band(self) -> bool:
        """Whether shares are transferred as files."""
        return is_out_of_band(self.descriptor)

    @property
    def needed_answers(self) -> int:
        """Number of holders without whose products the distances cannot be decoded."""
        return answers_needed(self.descriptor.privacy_threshold, self.descriptor.wrong_holders, self.descriptor.packing)

    def snapshot(self) -> SharingServer:
        """Copy the state, like ``MaskingServer.snapshot``."""
        snapshot = copy.copy(self)
        snapshot.masks, snapshot.sums = self.masks.snapshot(), dict(self.sums)
        return snapshot

    def offer(self) -> bytes:
        """Return the first message for every participant."""
        return self.masks.offer()

    def receive(
        self,
        message: bytes,
        *,
        words_digest: bytes | None = None,
        num_bytes: int = 0,
        boxes: Mapping[bytes, ShareInfo] | None = None,
        sums: ColumnReader | None = None,
    ) -> Rejection | None:
        """Handle a site's message, like ``MaskingServer.receive``. Out of band, Deal and Sum come with a file.

        Args:
            message: the signed message, followed by any inline shares.
            words_digest, num_bytes: SHA-256 and size of the uploaded masked vector or shares of sums.
            boxes: the encrypted shares in an uploaded deal file, by holder.
            sums: a reader of the uploaded shares of sums, which must be valid field elements.
        """
        if message[:1] in _MASKING_KINDS and not (self._sharing_phase and message[:1] == bytes([Kind.ACK])):
            return self.masks.receive(message, words_digest=words_digest, num_bytes=num_bytes)
        try:
            limit = max_session_message_bytes(self.descriptor)
            if len(message) > limit:
                raise abort(
                    AbortCode.BAD_MESSAGE,
                    f"the secure aggregation message has {len(message)} bytes, expected at most {limit}",
                )
            if is_out_of_band(self.descriptor) and message[:1] == bytes([Kind.DEAL]):
                message += encode_list(())
            signed, inline = detach_shares(message)
            file = _Attachment(words_digest, num_bytes, boxes, sums)
            in_sharing_phase = self.phase is not self.masks.phase
            self._inbox.take(
                signed,
                lambda one: self._record(one, inline, file),
                expected={Kind(self.phase)} if in_sharing_phase else (),
                asked=self._expected,
            )
        except SecureSumFailed as error:
            return to_rejection(error)
        return None

    def _record(self, message: SignedMessage, shares: tuple[EncryptedShare, ...], file: _Attachment) -> None:
        sender, body = message.sender, message.body
        match message.kind:
            case Kind.DEAL:
                infos = file.boxes if is_out_of_band(self.descriptor) else _describe_shares(shares)
                self._validate_deal(message, infos, self.view, self.dealing.num_elements(sender))
                self._shares[sender, Kind.DEAL] = {share.other: share for share in shares}
                self.deals[sender] = message
            case Kind.AGREE:
                self._validate_deal(
                    message, _describe_shares(shares), self._agreement, proof_elements(self.dealing.width)
                )
                self._shares[sender, Kind.AGREE] = {share.other: share for share in shares}
            case Kind.CONFIRM:
                if body != self._challenge:
                    raise abort(
                        AbortCode.BAD_LIST,
                        "the site confirmed a different list of update norm proofs than the server sent",
                        [sender],
                    )
            case Kind.PRODUCTS:
                n, mask_dealers = len(self.deals), set(self.dealing.mask_dealers) & set(self.deals)
                self.products[sender] = Products.from_bytes(body, n, len(mask_dealers), n * self.descriptor.strict)
            case _ if is_out_of_band(self.descriptor):
                named = SumDigest.from_bytes(body)
                if file.sums is None or (named.sha256, self.sum_bytes) != (file.sha256, file.num_bytes):
                    raise abort(
                        AbortCode.BAD_MESSAGE,
                        "the aggregated shares are missing or do not match their signed digest or expected size",
                        [sender],
                    )
                self.masks.unmask[sender] = self.masks.validate_unmask(sender, named.unmask)
                self.sums[sender] = file.sums
            case _:
                answer = SumShares.from_bytes(body, self.dealing.columns * len(self.groups))
                self.masks.unmask[sender] = self.masks.validate_unmask(sender, answer.unmask)
                self.sums[sender] = make_column_reader(answer.sum_L)

    def _validate_deal(
        self, message: SignedMessage, shares: Mapping[bytes, ShareInfo] | None, view: bytes, num_elements: int
    ) -> None:
        """Check that a deal or proof has a signed share for every other survivor, or none if ``num_elements`` is 0."""
        sender, deal = message.sender, Deal.from_bytes(message.body)
        if deal.view != view:
            raise abort(
                AbortCode.BAD_LIST,
                "the site sent secret shares for different secure aggregation participants or messages than the "
                "server announced",
                [sender],
            )
        if set(deal.digests) != (set(self.survivors) - {sender} if num_elements else set()):
            raise abort(
                AbortCode.BAD_LIST,
                "the site did not send exactly one secret share for every other remaining site",
                [sender],
            )
        size, shares = ciphertext_size(ELEMENT_BYTES * num_elements), shares or {}
        if any(share.num_bytes != size for share in shares.values()):
            raise abort(AbortCode.BAD_MESSAGE, f"the encrypted shares must have {size} bytes each", [sender])
        if {holder: share.sha256 for holder, share in shares.items()} != deal.digests:
            raise abort(AbortCode.BAD_MESSAGE, "the encrypted shares do not match their signed digests", [sender])

    def close(self) -> Mapping[bytes, bytes]:
        """End the phase, and return the next message for each remaining site.

        Raises:
            SecureSumFailed: "too-few" sites remain; "bad-dealer" (retry without the blamed sites); "undecodable" (too
                many faulty sites); "selection-too-small"; or "bad-grouping" (too few selected for the groups).
            FoedusError: raised by ``choose``.
        """
        phase = self.phase
        shares = self.descriptor.mode is Mode.SHARES
        close = {
            MaskingPhase.KEYS: self._close_keys if shares else self.masks.close,
            MaskingPhase.MASKED: self._close_masked,
            MaskingPhase.DEALS: self._list_deals,
            MaskingPhase.AGREEMENTS: self._list_proofs if self.descriptor.strict else self._deliver,
            MaskingPhase.CONFIRMATIONS: self._deliver,
            MaskingPhase.PRODUCTS: self._select,
        }.get(phase, self.masks.close)
        messages = close()
        self._sharing_phase = (
            _NEXT_SHARES if shares else _NEXT_STRICT_SKETCH if self.descriptor.strict else _NEXT_SKETCH
        ).get(phase)
        self._expected = frozenset(messages)
        return messages

    def _close_masked(self) -> Mapping[bytes, bytes]:
        messages = self.masks.close()
        build_scheme(self.descriptor, tuple(self.masks.masked))
        self.survivors, self.view = tuple(self.masks.masked), self.masks.view
        return messages

    def _close_keys(self) -> Mapping[bytes, bytes]:
        messages = self.masks.close()
        members = tuple(self.masks.keys)
        build_scheme(self.descriptor, members)
        self.survivors = members
        self.view = view_digest(self.descriptor.sid, list(self.masks.keys.values()), (), ())
        self.masks.phase = MaskingPhase.ACKS  # nothing is masked, so only the selection remains to be acknowledged
        return messages

    def _list_deals(self) -> Mapping[bytes, bytes]:
        self.deals = dict(sorted(self.deals.items()))
        self._require_dealers()
        session, deals = self.descriptor, list(self.deals.values())
        self._agreement = self._challenge = hash_deals(session.sid, self.view, deals)
        return dict.fromkeys(self.deals, frame(Kind.DEALS, session.sid, encode_signed_list(deals)))

    def _list_proofs(self) -> Mapping[bytes, bytes]:
        session, proofs = self.descriptor, self._inbox.sent(Kind.AGREE)
        self.deals = {site: deal for site, deal in self.deals.items() if site in proofs}
        self._require_dealers()
        listed = list(proofs.values())
        self._challenge = hash_proofs(session.sid, self._agreement, listed)
        return dict.fromkeys(proofs, frame(Kind.PROOFS, session.sid, encode_signed_list(listed)))

    def _require_dealers(self) -> None:
        session = self.descriptor
        needed = max(session.needed_acks, session.needed_survivors, self.dealing.packing.answers_needed)
        require_enough(len(self.deals), needed, "sites have sent secret shares")
        self.dealing.require_masks(tuple(self.deals))

    def _deliver(self) -> Mapping[bytes, bytes]:
        session = self.descriptor
        agreed = self._inbox.sent(Kind.CONFIRM if session.strict else Kind.AGREE)
        require_enough(len(agreed), session.needed_acks, "sites have confirmed the list of secret shares")
        messages = {}
        for holder in agreed:
            proofs = self._collect_shares(holder, Kind.AGREE) if session.strict else ()
            inline = () if is_out_of_band(session) else self._collect_shares(holder, Kind.DEAL)
            delivery = ShareDelivery(tuple(agreed.values()), inline, proofs)
            messages[holder] = frame(Kind.BOXES, session.sid, delivery.to_bytes())
        return messages

    def _collect_shares(self, holder: bytes, kind: Kind) -> tuple[EncryptedShare, ...]:
        return tuple(
            EncryptedShare(dealer, self._shares[dealer, kind][holder].ciphertext)
            for dealer in self.deals
            if dealer != holder
        )

    def _select(self) -> Mapping[bytes, bytes]:
        session = self.descriptor
        candidates = verify_products(
            self.dealing,
            tuple(self.deals),
            self.products,
            byzantine=session.byzantine,
            shift=None if session.mode is Mode.SHARES else sketch_shift(session),
            bound=update_norm_bound(session),
            draw=stream(derive(session.sid, self.secret, "server/products")),
        )
        chosen = self.choose(candidates)
        weights = dict(chosen) if isinstance(chosen, Mapping) else dict.fromkeys(chosen, 1)
        if not set(weights) <= set(candidates.sites):
            raise ValueError(
                "the aggregation rule may only choose from the sites whose secret shares passed verification"
            )
        selection = Selection(weights)
        require_effective_size(weights.values(), session.needed_survivors)
        self.groups = assign_selected_groups(session, selection)
        self.candidates, self.weights = candidates, weights
        holders = sorted(self.products)
        masked = weights if session.mode is Mode.SKETCH else ()
        self.masks.narrow(masked, hash_selection(session.sid, self._challenge, selection), holders)
        return dict.fromkeys(holders, frame(Kind.SELECT, session.sid, selection.to_bytes()))


@dataclass(frozen=True, slots=True)
class _Attachment:
    """Upload that accompanies a message."""

    sha256: bytes | None
    num_bytes: int
    boxes: Mapping[bytes, ShareInfo] | None
    sums: ColumnReader | None


def _describe_shares(shares: Sequence[EncryptedShare]) -> dict[bytes, ShareInfo]:
    return {share.other: ShareInfo(len(share.ciphertext), share.digest) for share in shares}


# Transitions into the phases between masking and acknowledgement.
_NEXT_SKETCH = {
    MaskingPhase.MASKED: MaskingPhase.DEALS,
    MaskingPhase.DEALS: MaskingPhase.AGREEMENTS,
    MaskingPhase.AGREEMENTS: MaskingPhase.PRODUCTS,
}
_NEXT_STRICT_SKETCH = _NEXT_SKETCH | {
    MaskingPhase.AGREEMENTS: MaskingPhase.CONFIRMATIONS,
    MaskingPhase.CONFIRMATIONS: MaskingPhase.PRODUCTS,
}
_NEXT_SHARES = _NEXT_STRICT_SKETCH | {MaskingPhase.KEYS: MaskingPhase.DEALS}
