"""The server's half of a session of sketches: a secure sum in which, between masking and unmasking, a rule chooses.

In one of shares nothing is masked: once the keys are known, whole updates are dealt as sketches are otherwise.

Like ``SumCollection`` it depends on nothing but what it was made with and the messages received and phases closed, in
order; the rule must choose alike from alike, and the private randomness follows from a secret that is stored.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

from ....errors import SecureSumFailed
from ...secrets import Secret
from ...sharing.field import ELEMENT_BYTES
from ...sharing.sums import ColumnReader, make_column_reader
from ..abort import AbortCode, Rejection, abort, to_rejection
from ..crypto.encoding import encode_list
from ..crypto.keys import derive
from ..crypto.prg import stream
from ..crypto.roster import Roster
from ..crypto.signing import Kind, SignedMessage
from ..crypto.stream_encryption import ciphertext_size
from ..parameters.descriptor import Mode, SessionDescriptor
from ..parameters.sketch import sketch_shift, update_norm_bound
from ..protocol.checks import require_effective_size, require_enough, view_digest
from ..protocol.dealing import SharingScheme, build_scheme
from ..protocol.messages import encode_signed_list, frame
from ..protocol.selected_groups import assign_selected_groups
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
from .share_files import ShareInfo
from .share_verification import Candidates, verify_products
from .state_machine import MaskingServer, Phase, SessionInbox

# Which of the sites judged are to be in the sum, with shares also how often. It must not depend on anything else.
SelectionRule: TypeAlias = Callable[[Candidates], Collection[bytes] | Mapping[bytes, int]]

# How messages begin that are those of a secure sum.
_OF_A_SUM = frozenset(bytes([kind]) for kind in (Kind.KEYS, Kind.SHARES, Kind.COMPLAINT, Kind.MASKED, Kind.ACK))


@dataclass(frozen=True, slots=True)
class ShareLocation:
    """Where a box lies: in whose file, from which byte on, and how long it is."""

    dealer: bytes
    offset: int
    num_bytes: int


@dataclass(slots=True)
class SharingServer:
    """One session of sketches or shares at the server; driven as a ``SumCollection`` is.

    Acknowledgements that come before there is a selection are refused: they would be of the survivors.

    When the last phase is over, ``sharing_opening`` gives the sum.

    Attributes:
        descriptor: the session.
        roster: who is who.
        secret: 32 bytes of the operating system's randomness, drawn once for the session and stored with it.
        choose: the rule.
        masks: the secure sum around it.
        survivors: whose masked updates, or with shares whose keys have come, once that is settled, in their ``view``.
        deals, products, sums: what the sites have sent.
        judged: what the rule was shown, and who was refused why; once the products are there.
        weights: whose updates are in the sum, and what each weighs.
        groups: whose are in each of the sums, where there are several; else one of all.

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
    _boxes: dict[tuple[bytes, Kind], dict[bytes, EncryptedShare]] = field(default_factory=dict, repr=False)
    _inbox: SessionInbox = field(init=False)
    _between: Phase | None = None
    _asked: frozenset[bytes] = frozenset()
    _agreement: bytes = b""
    _challenge: bytes = b""

    def __post_init__(self) -> None:
        self.masks = MaskingServer(self.descriptor, self.roster)
        keys = self.roster.by_id
        self._inbox = SessionInbox(self.descriptor.sid, {site: keys[site] for site in self.descriptor.participants})

    @property
    def phase(self) -> Phase:
        """Which of the sites' messages is being collected."""
        return self._between or (Phase.SUMS if self.revealing else self.masks.phase)

    @property
    def revealing(self) -> bool:
        """Whether sites may have given shares away: then the round is spent and must not be tried again."""
        return self.masks.revealing

    @property
    def waiting(self) -> frozenset[bytes]:
        """The sites still expected in this phase."""
        if self.phase is self.masks.phase:
            return self.masks.waiting
        return self._asked - self._inbox.senders(Kind(self.phase))

    @property
    def selected(self) -> tuple[bytes, ...]:
        """Whose updates are in the sum, sorted."""
        return tuple(sorted(self.weights))

    @property
    def contributors(self) -> frozenset[bytes]:
        """Whose updates have come: masked, or in shares."""
        if self.descriptor.mode is Mode.SHARES:
            return self._inbox.senders(Kind.DEAL)
        return frozenset(self.survivors or self.masks.masked)

    def deal_bytes(self, site: bytes) -> int:
        """How long the Deal message of a survivor is, with its boxes."""
        return deal_bytes(len(self.survivors), self.dealing.num_elements(site))

    @property
    def sum_bytes(self) -> int:
        """How long the file is with a holder's shares of the sums; once it is known who is selected."""
        return ELEMENT_BYTES * self.dealing.columns * len(self.groups)

    def locate_share(self, holder: bytes, sha256: bytes) -> ShareLocation | None:
        """Where the box of this digest lies, if boxes travel apart and it is for a holder that has to answer for it."""
        if not is_out_of_band(self.descriptor) or self.phase is not Phase.PRODUCTS or holder not in self.waiting:
            return None
        for dealer, deal in self.deals.items():
            digests = Deal.from_bytes(deal.body).digests
            if digests.get(holder) == sha256:
                count, place = self.dealing.num_elements(dealer), sorted(digests).index(holder)
                offset = share_offset(len(self.survivors), count, place)
                return ShareLocation(dealer, offset, ciphertext_size(ELEMENT_BYTES * count))
        return None

    @property
    def dealing(self) -> SharingScheme:
        """How the survivors share their sketches or updates. Raises SecureSumFailed: "too-few" survivors."""
        return build_scheme(self.descriptor, self.survivors)

    def offer(self) -> bytes:
        """What every participant is sent first."""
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
        """Take a message of a site, or say why it is refused; as ``SumCollection.receive``.

        Where boxes travel apart, a file has come with a Deal or a Sum message.

        Args:
            message: of the site, with its boxes where these do not travel apart.
            words_digest: SHA-256 of the file with masked words, or with shares of sums.
            num_bytes: its size.
            boxes: what is in the file with a Deal message.
            sums: reads the shares of sums, which are field elements.
        """
        if message[:1] in _OF_A_SUM and not (self._between and message[:1] == bytes([Kind.ACK])):
            return self.masks.receive(message, words_digest=words_digest, num_bytes=num_bytes)
        try:
            limit = max_session_message_bytes(self.descriptor)
            if len(message) > limit:
                raise abort(AbortCode.BAD_MESSAGE, f"the message has {len(message)} bytes, at most {limit}")
            if is_out_of_band(self.descriptor) and message[:1] == bytes([Kind.DEAL]):
                message += encode_list(())
            signed, inline = detach_shares(message)
            file = _File(words_digest, num_bytes, boxes, sums)
            own = self.phase is not self.masks.phase
            self._inbox.take(
                signed,
                lambda one: self._keep(one, inline, file),
                expected={Kind(self.phase)} if own else (),
                asked=self._asked,
            )
        except SecureSumFailed as error:
            return to_rejection(error)
        return None

    def _keep(self, message: SignedMessage, boxes: tuple[EncryptedShare, ...], file: _File) -> None:
        sender, body = message.sender, message.body
        match message.kind:
            case Kind.DEAL:
                seen = file.boxes if is_out_of_band(self.descriptor) else _seen(boxes)
                self._require_dealt(message, seen, self.view, self.dealing.num_elements(sender))
                self._boxes[sender, Kind.DEAL] = {box.other: box for box in boxes}
                self.deals[sender] = message
            case Kind.AGREE:
                self._require_dealt(message, _seen(boxes), self._agreement, proof_elements(self.dealing.width))
                self._boxes[sender, Kind.AGREE] = {box.other: box for box in boxes}
            case Kind.CONFIRM:
                if body != self._challenge:
                    raise abort(AbortCode.BAD_LIST, "the site has confirmed other proofs", [sender])
            case Kind.PRODUCTS:
                n, masking = len(self.deals), set(self.dealing.mask_dealers) & set(self.deals)
                self.products[sender] = Products.from_bytes(body, n, len(masking), n * self.descriptor.strict)
            case _ if is_out_of_band(self.descriptor):
                named = SumDigest.from_bytes(body)
                if file.sums is None or (named.sha256, self.sum_bytes) != (file.sha256, file.num_bytes):
                    raise abort(AbortCode.BAD_MESSAGE, "the shares of sums are not those that were signed", [sender])
                self.masks.unmask[sender] = self.masks.validate_unmask(sender, named.unmask)
                self.sums[sender] = file.sums
            case _:
                answer = SumShares.from_bytes(body, self.dealing.columns * len(self.groups))
                self.masks.unmask[sender] = self.masks.validate_unmask(sender, answer.unmask)
                self.sums[sender] = make_column_reader(answer.sum_L)

    def _require_dealt(
        self, message: SignedMessage, boxes: Mapping[bytes, ShareInfo] | None, view: bytes, num_elements: int
    ) -> None:
        """A deal or a proof is a box for every other survivor. Where nothing is proved, there are no boxes."""
        sender, deal = message.sender, Deal.from_bytes(message.body)
        if deal.view != view:
            raise abort(AbortCode.BAD_LIST, "the site has dealt in another view", [sender])
        if set(deal.digests) != (set(self.survivors) - {sender} if num_elements else set()):
            raise abort(AbortCode.BAD_LIST, "the deal is not one for every other survivor", [sender])
        size, boxes = ciphertext_size(ELEMENT_BYTES * num_elements), boxes or {}
        if any(box.num_bytes != size for box in boxes.values()):
            raise abort(AbortCode.BAD_MESSAGE, f"the boxes do not hold {size} bytes each", [sender])
        if {holder: box.sha256 for holder, box in boxes.items()} != deal.digests:
            raise abort(AbortCode.BAD_MESSAGE, "the boxes are not those that were signed", [sender])

    def close(self) -> Mapping[bytes, bytes]:
        """End the phase: what each site that is still in the session is sent next.

        Raises:
            SecureSumFailed: "too-few" sites are left; "bad-dealer": to be tried again without the sites blamed;
                "undecodable": too many lie; "selection-too-small"; "bad-grouping": it is, for as many groups.
            FoedusError: what ``choose`` raises.
        """
        phase = self.phase
        shares = self.descriptor.mode is Mode.SHARES
        close = {
            Phase.KEYS: self._settle_members if shares else self.masks.close,
            Phase.MASKED: self._settle,
            Phase.DEALS: self._list_deals,
            Phase.AGREEMENTS: self._list_proofs if self.descriptor.strict else self._deliver,
            Phase.CONFIRMATIONS: self._deliver,
            Phase.PRODUCTS: self._select,
        }.get(phase, self.masks.close)
        messages = close()
        self._between = (_SHARED if shares else _PROVED if self.descriptor.strict else _BETWEEN).get(phase)
        self._asked = frozenset(messages)
        return messages

    def _settle(self) -> Mapping[bytes, bytes]:
        messages = self.masks.close()
        build_scheme(self.descriptor, tuple(self.masks.masked))
        self.survivors, self.view = tuple(self.masks.masked), self.masks.view
        return messages

    def _settle_members(self) -> Mapping[bytes, bytes]:
        messages = self.masks.close()
        members = tuple(self.masks.keys)
        build_scheme(self.descriptor, members)
        self.survivors = members
        self.view = view_digest(self.descriptor.sid, list(self.masks.keys.values()), (), ())
        self.masks.phase = Phase.ACKS  # nothing is masked, so that only the selection is left to be agreed on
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
        require_enough(len(self.deals), needed, "sites have dealt")
        self.dealing.require_masks(tuple(self.deals))

    def _deliver(self) -> Mapping[bytes, bytes]:
        session = self.descriptor
        agreed = self._inbox.sent(Kind.CONFIRM if session.strict else Kind.AGREE)
        require_enough(len(agreed), session.needed_acks, "sites have agreed to the deals")
        messages = {}
        for holder in agreed:
            proofs = self._boxes_for(holder, Kind.AGREE) if session.strict else ()
            inline = () if is_out_of_band(session) else self._boxes_for(holder, Kind.DEAL)
            boxes = ShareDelivery(tuple(agreed.values()), inline, proofs)
            messages[holder] = frame(Kind.BOXES, session.sid, boxes.to_bytes())
        return messages

    def _boxes_for(self, holder: bytes, kind: Kind) -> tuple[EncryptedShare, ...]:
        return tuple(
            EncryptedShare(dealer, self._boxes[dealer, kind][holder].ciphertext)
            for dealer in self.deals
            if dealer != holder
        )

    def _select(self) -> Mapping[bytes, bytes]:
        session = self.descriptor
        judged = verify_products(
            self.dealing,
            tuple(self.deals),
            self.products,
            byzantine=session.byzantine,
            shift=None if session.mode is Mode.SHARES else sketch_shift(session),
            bound=update_norm_bound(session),
            draw=stream(derive(session.sid, self.secret, "server/products")),
        )
        chosen = self.choose(judged)
        weights = dict(chosen) if isinstance(chosen, Mapping) else dict.fromkeys(chosen, 1)
        if not set(weights) <= set(judged.sites):
            raise ValueError("a rule may only choose from the sites judged")
        selection = Selection(weights)
        require_effective_size(weights.values(), session.needed_survivors)
        self.groups = assign_selected_groups(session, selection)
        self.candidates, self.weights = judged, weights
        asked = sorted(self.products)
        masked = weights if session.mode is Mode.SKETCH else ()
        self.masks.narrow(masked, hash_selection(session.sid, self._challenge, selection), asked)
        return dict.fromkeys(asked, frame(Kind.SELECT, session.sid, selection.to_bytes()))


@dataclass(frozen=True, slots=True)
class _File:
    """What has come as a file with a message."""

    sha256: bytes | None
    num_bytes: int
    boxes: Mapping[bytes, ShareInfo] | None
    sums: ColumnReader | None


def _seen(boxes: Sequence[EncryptedShare]) -> dict[bytes, ShareInfo]:
    return {box.other: ShareInfo(len(box.ciphertext), box.digest) for box in boxes}


# After which phase comes which of those between masking and acknowledging.
_BETWEEN = {Phase.MASKED: Phase.DEALS, Phase.DEALS: Phase.AGREEMENTS, Phase.AGREEMENTS: Phase.PRODUCTS}
_PROVED = _BETWEEN | {Phase.AGREEMENTS: Phase.CONFIRMATIONS, Phase.CONFIRMATIONS: Phase.PRODUCTS}
_SHARED = _PROVED | {Phase.KEYS: Phase.DEALS}
