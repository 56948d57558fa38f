"""Server state machine of the masking protocol: collects the sites' messages and produces the next ones.

The state is determined by the descriptor, the roster, and the sequence of messages and phase ends. A restarted server
replays the stored sequence and produces the same bytes.
A dealer sends encrypted (``sealed``) Shamir shares to holders. Survivors are the sites whose masked update arrived.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import IntEnum

from ....errors import ConfigError, SecureSumFailed
from ..abort import AbortCode, Rejection, abort, to_rejection
from ..crypto.keys import agree, generate_secret, load_private_key
from ..crypto.roster import Roster
from ..crypto.shamir import is_share
from ..crypto.signing import Kind, SignedMessage
from ..parameters.descriptor import SessionDescriptor
from ..parameters.graph import MaskingGraph
from ..parameters.narrow_words import Ranges
from ..protocol.checks import require_distinct_keys, require_enough, require_signed, session_graph, view_digest
from ..protocol.messages import (
    Complaint,
    Deliver,
    EncryptedPair,
    Keys,
    Offer,
    SecretKind,
    Shares,
    Unmask,
    encode_signed_list,
    frame,
    max_message_bytes,
    require_sorted,
)
from ..protocol.ranges import count_votes, encode_ranges


@dataclass(slots=True)
class SessionInbox:
    """Accepted messages of a session: at most one per sender and kind, verified against the participants' keys."""

    sid: bytes
    public_keys: Mapping[bytes, bytes] = field(repr=False)
    accepted: dict[tuple[bytes, Kind], SignedMessage] = field(default_factory=dict, repr=False)

    def sent(self, kind: Kind) -> dict[bytes, SignedMessage]:
        """Return the messages of this kind, sorted by sender."""
        return {sender: self.accepted[sender, kind] for sender in sorted(self.senders(kind))}

    def senders(self, kind: Kind) -> frozenset[bytes]:
        """Return the sites that have sent a message of this kind."""
        return frozenset(sender for sender, sent in self.accepted if sent is kind)

    def take(
        self,
        message: SignedMessage,
        keep: Callable[[SignedMessage], None],
        *,
        expected: Collection[Kind],
        asked: Collection[bytes],
    ) -> None:
        """Verify a message and pass it to ``keep``. An exact duplicate is ignored.

        Raises:
            SecureSumFailed: the message has the wrong session or signature, conflicts with an accepted one, is not
                expected now, or is rejected by ``keep``.
        """
        if message.sid != self.sid:
            raise abort(
                AbortCode.BAD_MESSAGE, "the secure aggregation message belongs to another session", [message.sender]
            )
        require_signed([message], self.public_keys)
        before = self.accepted.get((message.sender, message.kind))
        if before is not None:
            if before.body != message.body:
                reason = f"the site sent a second {message.kind.label} message that differs from the first"
                raise abort(AbortCode.BAD_MESSAGE, reason, [message.sender])
            return
        if message.kind not in expected or message.sender not in asked:
            reason = (
                f"a {message.kind.label} message is not expected from this site in this phase of secure aggregation"
            )
            raise abort(AbortCode.LATE, reason, [message.sender])
        keep(message)
        self.accepted[message.sender, message.kind] = message


class MaskingPhase(IntEnum):
    """Protocol phase at the server. Its value is the kind of message being collected."""

    KEYS = Kind.KEYS
    SHARES = Kind.SHARES
    MASKED = Kind.MASKED
    ACKS = Kind.ACK
    UNMASK = Kind.UNMASK
    READY = Kind.READY  # this and the next: with narrow words, between SHARES and MASKED
    VOTES = Kind.VOTE


_NEXT = {
    MaskingPhase.KEYS: MaskingPhase.SHARES,
    MaskingPhase.SHARES: MaskingPhase.MASKED,
    MaskingPhase.READY: MaskingPhase.VOTES,
    MaskingPhase.VOTES: MaskingPhase.MASKED,
    MaskingPhase.MASKED: MaskingPhase.ACKS,
    MaskingPhase.ACKS: MaskingPhase.UNMASK,
}
_TAKES_COMPLAINTS = (MaskingPhase.READY, MaskingPhase.MASKED)  # either can follow the delivery of shares


def encode_offer(descriptor: SessionDescriptor, roster: Roster) -> bytes:
    """Encode the Offer message of a session."""
    return frame(Kind.OFFER, descriptor.sid, Offer(descriptor.to_bytes(), roster.to_bytes()).to_bytes())


@dataclass(slots=True)
class MaskingServer:
    """Server state of one masking session.

    Pass the sites' messages to ``receive``. Call ``close`` when ``waiting`` is empty or the phase's deadline has
    passed. After the last phase, call ``recover_masks`` and ``unmask_sum`` from ``unmasking``.

    Raises:
        ConfigError: a participant is not in the roster.
    """

    descriptor: SessionDescriptor
    roster: Roster
    phase: MaskingPhase = MaskingPhase.KEYS
    keys: dict[bytes, SignedMessage] = field(default_factory=dict)
    shares: dict[bytes, Shares] = field(default_factory=dict)
    complaints: dict[bytes, set[bytes]] = field(default_factory=dict)
    masked: dict[bytes, SignedMessage] = field(default_factory=dict)
    acks: dict[bytes, SignedMessage] = field(default_factory=dict)
    unmask: dict[bytes, Unmask] = field(default_factory=dict)
    ranges: Ranges = ()
    _inbox: SessionInbox = field(init=False)
    _expected: frozenset[bytes] = frozenset()
    _sid: bytes = b""
    _agreement_keys: set[bytes] = field(default_factory=set, repr=False)
    _graph: MaskingGraph | None = None
    _view: bytes = b""

    def __post_init__(self) -> None:
        self._expected = frozenset(self.descriptor.participants)
        self._sid = self.descriptor.sid
        keys = self.roster.by_id
        if not set(self.descriptor.participants) <= set(keys):
            raise ConfigError(
                "some secure aggregation participants are not in the roster (the signed list of site keys)"
            )
        self._inbox = SessionInbox(self._sid, {site: keys[site] for site in self.descriptor.participants})

    @property
    def graph(self) -> MaskingGraph:
        """Masking graph. Valid after the Keys phase."""
        if self._graph is None:
            self._graph = session_graph(self.descriptor, list(self.keys.values()))
        return self._graph

    @property
    def threshold(self) -> int:
        """Shamir threshold t, computed over the sites that sent keys."""
        return self.descriptor.share_threshold(len(self.keys))

    @property
    def view(self) -> bytes:
        """Digest that sites must acknowledge. Valid once the survivors are fixed."""
        return self._view

    @property
    def ready(self) -> frozenset[bytes]:
        """Sites that have reported a trained update, in a session with narrow words."""
        return self._inbox.senders(Kind.READY)

    @property
    def upload_bytes(self) -> int:
        """Size of a masked vector. Valid from the Masked phase on."""
        return self.descriptor.count_words(self.ranges) * self.descriptor.ring.word_bytes

    @property
    def revealing(self) -> bool:
        """Whether sites may have revealed shares, after which the round must not be retried."""
        return self.phase is MaskingPhase.UNMASK

    @property
    def waiting(self) -> frozenset[bytes]:
        """Sites that have yet to respond in this phase. Empty once a bad dealer makes an abort certain."""
        if self.bad_dealers:
            return frozenset()
        return self._expected - self._inbox.senders(Kind(self.phase))

    def snapshot(self) -> MaskingServer:
        """Copy the state so that another thread can unmask while late messages arrive."""
        snapshot = copy.copy(self)
        snapshot.unmask = dict(self.unmask)
        return snapshot

    def offer(self) -> bytes:
        """Return the first message for every participant."""
        return encode_offer(self.descriptor, self.roster)

    def receive(self, message: bytes, *, words_digest: bytes | None = None, num_bytes: int = 0) -> Rejection | None:
        """Handle a site's message. Return the reason if it is rejected; the session continues either way.

        Args:
            words_digest, num_bytes: SHA-256 and size of the vector uploaded with a Masked message.
        """
        try:
            self._accept(message, words_digest, num_bytes)
        except SecureSumFailed as error:
            return to_rejection(error)
        return None

    def _accept(self, data: bytes, words_digest: bytes | None, num_bytes: int) -> None:
        narrow = self.descriptor.narrow
        limit = max_message_bytes(self.descriptor.num_sites) + (narrow.vote_bytes if narrow else 0)
        if len(data) > limit:
            raise abort(
                AbortCode.BAD_MESSAGE, f"the secure aggregation message has {len(data)} bytes, expected at most {limit}"
            )
        self._inbox.take(
            SignedMessage.from_bytes(data),
            lambda message: self._record(message, words_digest, num_bytes),
            expected={Kind(self.phase), Kind.COMPLAINT} if self.phase in _TAKES_COMPLAINTS else {Kind(self.phase)},
            asked=self._expected,
        )

    def _record(self, message: SignedMessage, words_digest: bytes | None, num_bytes: int) -> None:
        sender, body = message.sender, message.body
        match message.kind:
            case Kind.KEYS:
                self._record_keys(message)
            case Kind.SHARES:
                shares = Shares.from_bytes(body)
                if [item.other for item in shares.sealed] != list(self.graph.neighbours(sender)):
                    raise abort(
                        AbortCode.BAD_LIST,
                        "the site must send one secret share for each site that shares a pairwise mask with it, "
                        "sorted by site id",
                        [sender],
                    )
                self.shares[sender] = shares
            case Kind.COMPLAINT:
                dealers = Complaint.from_bytes(body).dealers
                require_sorted(dealers, "the report of invalid secret shares")
                if not set(dealers) <= set(self.shares) & set(self.graph.neighbours(sender)):
                    raise abort(
                        AbortCode.BAD_LIST,
                        "the site reported invalid secret shares from a site that sent it none",
                        [sender],
                    )
                for dealer in dealers:
                    self.complaints.setdefault(dealer, set()).add(sender)
            case Kind.READY | Kind.VOTE:  # the inbox keeps them
                narrow = self.descriptor.narrow
                size = narrow.vote_bytes if narrow and message.kind is Kind.VOTE else 0
                if len(body) != size:
                    reason = f"the {message.kind.label} message has {len(body)} bytes, expected {size}"
                    raise abort(AbortCode.BAD_MESSAGE, reason, [sender])
            case Kind.MASKED:
                size = self.upload_bytes
                if num_bytes != size or words_digest != body:
                    reason = f"the masked update does not match its signed digest or the expected size of {size} bytes"
                    raise abort(AbortCode.BAD_MESSAGE, reason, [sender])
                self.masked[sender] = message
            case Kind.ACK:
                if message.body != self._view:
                    raise abort(
                        AbortCode.BAD_LIST,
                        "the site confirmed different secure aggregation participants or messages than the server "
                        "announced",
                        [sender],
                    )
                self.acks[sender] = message
            case _:
                self.unmask[sender] = self._validate_unmask(sender, Unmask.from_bytes(body))

    def _record_keys(self, message: SignedMessage) -> None:
        """Record a site's keys, rejecting any that would make all other sites abort."""
        keys, own = Keys.from_bytes(message.body), load_private_key(generate_secret())
        for key in (keys.seal_key, keys.mask_key):
            agree(own, key)
        require_distinct_keys([message])
        if self._agreement_keys & {keys.seal_key, keys.mask_key}:
            raise abort(AbortCode.BAD_KEY, "another site has sent the same public key", [message.sender])
        self._agreement_keys |= {keys.seal_key, keys.mask_key}
        self.keys[message.sender] = message

    def _validate_unmask(self, sender: bytes, unmask: Unmask) -> Unmask:
        """Check that each revealed share is valid and of the secret that the survivor list dictates.

        A holder may omit shares.

        Raises:
            SecureSumFailed: "bad-share" or "bad-list".
        """
        owners = [item.owner for item in unmask.shares]
        require_sorted(owners, "the list of shares revealed for unmasking")
        held = set(self.graph.holders(sender)) & set(self.shares)
        for item in unmask.shares:
            which = SecretKind.SEED if item.owner in self.masked else SecretKind.MASK_KEY
            if item.owner not in held or item.which is not which or not is_share(item.share):
                raise abort(
                    AbortCode.BAD_SHARE, "a share revealed for unmasking is invalid or was not requested", [sender]
                )
        return unmask

    @property
    def bad_dealers(self) -> tuple[bytes, ...]:
        """Dealers with more complaints than there are colluders, so that at least one complaint is honest."""
        if self.phase not in _TAKES_COMPLAINTS:
            return ()
        c = self.descriptor.colluders
        return tuple(dealer for dealer, accusers in sorted(self.complaints.items()) if len(accusers) > c)

    @property
    def _min_valid_shares(self) -> int:
        """Smallest number of holders with a valid share of any accused dealer; t if there are no complaints."""
        holding = {dealer: set(self.shares) & set(self.graph.holders(dealer)) for dealer in self.complaints}
        return min((len(holding[dealer] - self.complaints[dealer]) for dealer in holding), default=self.threshold)

    def close(self) -> Mapping[bytes, bytes]:
        """End the phase, and return the next message for each remaining site.

        Raises:
            SecureSumFailed: "too-few" sites remain, or "bad-dealer" (retry without the blamed sites).
        """
        messages = {
            MaskingPhase.KEYS: self._close_keys,
            MaskingPhase.SHARES: self._close_shares,
            MaskingPhase.READY: self._close_ready,
            MaskingPhase.VOTES: self._close_votes,
            MaskingPhase.MASKED: self._close_masked,
            MaskingPhase.ACKS: self._close_acks,
        }[self.phase]()
        self._expected = frozenset(messages)
        agrees_on_ranges = self.phase is MaskingPhase.SHARES and self.descriptor.narrow is not None
        self.phase = MaskingPhase.READY if agrees_on_ranges else _NEXT[self.phase]
        return messages

    def _close_keys(self) -> dict[bytes, bytes]:
        require_enough(len(self.keys), self.descriptor.min_sites, "sites have sent keys for secure aggregation")
        self.keys = dict(sorted(self.keys.items()))
        message = frame(Kind.KEY_LIST, self._sid, encode_signed_list(list(self.keys.values())))
        return dict.fromkeys(self.keys, message)

    def _close_shares(self) -> dict[bytes, bytes]:
        require_enough(len(self.shares), self.descriptor.min_sites, "sites have sent secret shares")
        dealers = tuple(sorted(self.shares))
        pairs: dict[bytes, list[EncryptedPair]] = {site: [] for site in dealers}
        for dealer in dealers:
            for item in self.shares[dealer].sealed:
                if item.other in pairs:
                    pairs[item.other].append(EncryptedPair(dealer, item.ciphertext))
        sid = self._sid
        return {site: frame(Kind.DELIVER, sid, Deliver(dealers, tuple(pairs[site])).to_bytes()) for site in dealers}

    def _close_ready(self) -> dict[bytes, bytes]:
        self._require_valid_shares()
        ready = self._inbox.sent(Kind.READY)
        require_enough(len(ready), self._needed_to_finish, "sites have an update for secure aggregation")
        return dict.fromkeys(ready, frame(Kind.READY_LIST, self._sid, encode_signed_list(list(ready.values()))))

    def _close_votes(self) -> dict[bytes, bytes]:
        votes = self._inbox.sent(Kind.VOTE)
        require_enough(len(votes), self._needed_to_finish, "sites have voted on the ranges for secure aggregation")
        # The masks of the votes cancel only if every ready site has voted. Otherwise the others use wide words.
        if votes.keys() == self.ready:
            self.ranges = count_votes(vote.body for vote in votes.values())
        return dict.fromkeys(votes, frame(Kind.RANGES, self._sid, encode_ranges(self.ranges)))

    @property
    def _needed_to_finish(self) -> int:
        return max(self.descriptor.needed_survivors, self.descriptor.needed_acks)

    def _require_valid_shares(self) -> None:
        if blamed := self.bad_dealers:
            raise abort(
                AbortCode.BAD_DEALER,
                "a site sent invalid secret shares; retrying secure aggregation without it",
                blamed,
            )
        require_enough(
            self._min_valid_shares, self.threshold, "sites hold valid shares of one site's masking secrets"
        )  # blames nobody

    def _close_masked(self) -> dict[bytes, bytes]:
        self._require_valid_shares()
        require_enough(len(self.masked), self.descriptor.needed_survivors, "masked updates have arrived")
        self.masked = dict(sorted(self.masked.items()))
        masked = list(self.masked.values())
        self._view = view_digest(self._sid, list(self.keys.values()), sorted(self.shares), masked)
        return dict.fromkeys(self.masked, frame(Kind.SURVIVORS, self._sid, encode_signed_list(masked)))

    def _close_acks(self) -> dict[bytes, bytes]:
        require_enough(
            len(self.acks),
            self.descriptor.needed_acks,
            "sites have confirmed the remaining secure aggregation participants",
        )
        acks = [self.acks[site] for site in sorted(self.acks)]
        return dict.fromkeys(sorted(self.acks), frame(Kind.ACK_LIST, self._sid, encode_signed_list(acks)))
