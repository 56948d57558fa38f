"""The secure sums under way: what sites say goes in, what each is sent next comes out, recorded in between."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from ...errors import AccessDenied, SecureSumFailed, StaleRound, StoreError
from ...privacy.secagg.abort import Rejection, to_rejection
from ...privacy.secagg.crypto.encoding import Reader
from ...privacy.secagg.crypto.prg import Words
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.crypto.signing import Kind, SignedMessage, site_id
from ...privacy.secagg.parameters.descriptor import SessionDescriptor
from ...privacy.secagg.protocol.share_messages import SumDigest
from ...privacy.secagg.protocol.share_sizes import is_out_of_band
from ...privacy.secagg.server.share_files import ShareInfo
from ...privacy.secagg.server.share_phases import SharingServer
from ...privacy.secagg.server.share_verification import Candidates
from ...privacy.secrets import Secret
from ...privacy.sharing.sums import ColumnReader
from ...protos.messages import SecureMessage, Work
from ..storage.blobs import Inbox
from ..storage.registry import Registry
from ..storage.rosters import Rosters
from ..storage.secagg import SecAggRecords, StoredSession
from .share_files import FileSlice, open_sum_shares, read_recorded_shares
from .state import SumState, apply_message, get_uploaders, new_state

SECRET_BYTES = 32


@dataclass(slots=True, eq=False)
class SecAggSession:
    """One secure sum under way.

    Attributes:
        attempt: of the round.
        state: what has been said.
        names: the participants' names, by id.
        outgoing: what each site that is still in it was last sent, by id.
    """

    attempt: int
    state: SumState
    names: Mapping[bytes, str]
    outgoing: Mapping[bytes, bytes] = field(default_factory=dict)
    heard: set[tuple[bytes, Kind]] = field(default_factory=set)  # whose messages are recorded

    @property
    def descriptor(self) -> SessionDescriptor:
        """What it is about."""
        return self.state.descriptor

    def id_of(self, site: str) -> bytes | None:
        """The id under which a site takes part, if it does."""
        return next((id for id, name in self.names.items() if name == site), None)

    def require_own(self, site: str, signed: SignedMessage) -> None:
        """Raise AccessDenied for a message in another site's name."""
        if signed.sender != self.id_of(site):
            raise AccessDenied(f"{site} sent a message of site {signed.sender.hex()[:12]}, expected its own")

    @property
    def waiting(self) -> frozenset[str]:
        """The names of the sites that have yet to answer."""
        return frozenset(self.names[id] for id in self.state.waiting)

    @property
    def masked(self) -> frozenset[str]:
        """The names of the sites whose masked updates have come."""
        return frozenset(self.names[id] for id in get_uploaders(self.state))


@dataclass(slots=True)
class SecAggSessions:
    """Sessions by the work they are for. After a restart one is rebuilt from its records when it is asked for.

    Every accepted message is recorded before it has an effect that anybody sees. Where that fails, the
    session in memory is dropped, and the recorded one is what goes on.
    """

    records: SecAggRecords
    rosters: Rosters
    registry: Registry
    choose: Callable[[str, SessionDescriptor, Candidates], Collection[bytes]]
    inbox: Inbox
    _live: dict[Work, SecAggSession] = field(default_factory=dict)

    def open(self, work: Work, attempt: int, descriptor: SessionDescriptor, roster: Roster) -> SecAggSession:
        """Begin a session; it replaces the one of an earlier attempt.

        Raises:
            ConfigError: a participant is not in the roster.
            StoreError: it could not be recorded, and is not begun.
        """
        secret = Secret(secrets.token_bytes(SECRET_BYTES))
        session = self._new(work, attempt, descriptor, roster, secret)
        self.records.open(work, attempt, descriptor.to_bytes(), roster.version, secret)
        self._live[work] = session
        return session

    def find(self, work: Work) -> SecAggSession | None:
        """The newest session for a piece of work, if one was opened and is not forgotten."""
        if work not in self._live and (stored := self.records.newest(work)) is not None:
            self._live[work] = self._rebuilt(work, stored)
        return self._live.get(work)

    def current(self, work: Work) -> SecAggSession:
        """The same, where there must be one.

        Raises:
            StaleRound: there is none.
        """
        session = self.find(work)
        if session is None:
            raise StaleRound(f"no secure sum is under way for {work}")
        return session

    def receive(
        self,
        site: str,
        work: Work,
        message: bytes,
        *,
        words_digest: bytes | None = None,
        num_bytes: int = 0,
        words: bytes | None = None,
        boxes: Mapping[bytes, ShareInfo] | None = None,
        sums: ColumnReader | None = None,
    ) -> Rejection | None:
        """Take a message of a site, or say why it is refused.

        Masked words lie in the inbox already, and then digest and size tell which they are, or are given here. So do
        boxes and shares of sums that travel apart; what is in the file is then given.

        Raises:
            StaleRound: no session is under way.
            AccessDenied: the message is in another site's name.
            StoreError: it could not be recorded, and has no effect.
        """
        session = self.current(work)
        try:
            signed = SignedMessage.read(Reader(message, "a signed message"))  # what is sealed for others may follow it
        except SecureSumFailed as error:
            return to_rejection(error)
        session.require_own(site, signed)
        if words is not None:
            words_digest, num_bytes = hashlib.sha256(words).digest(), len(words)
        refusal = apply_message(session.state, message, words_digest, num_bytes, boxes, sums)
        # Of each kind one is taken; the same signed anew has no effect, and no place in the records.
        if refusal is None and (signed.sender, signed.kind) not in session.heard:
            self._record(work, session, message, words if signed.kind is Kind.MASKED else None)
            session.heard.add((signed.sender, signed.kind))
        return refusal

    def list_masked_vectors(self, work: Work) -> list[tuple[bytes, Words]]:
        """The masked words that came with messages, by who is in the sum."""
        session = self.current(work)
        rows = (
            (SignedMessage.from_bytes(said).sender, words)
            for said, words in self.records.list_masked_vectors(work, session.attempt)
        )
        unsigned, masked = session.descriptor.ring.unsigned, get_uploaders(session.state)
        return [(id, np.frombuffer(words, unsigned)) for id, words in rows if id in masked]

    def list_answered(self, site: str, work: Work) -> list[str]:
        """Of whom nothing is awaited any more, now that this site has said something: itself, or everybody."""
        session = self.current(work)
        waiting = session.waiting
        if not waiting:
            return list(session.names.values())
        return [] if site in waiting else [site]

    def close(self, work: Work) -> SecAggSession:
        """End the phase; ``outgoing`` is then what each site that is still in it is sent.

        Raises:
            SecureSumFailed: the session is over, without a sum.
            StoreError: it could not be recorded, and has no effect.
        """
        session = self.current(work)
        outgoing = session.state.close()
        self._record(work, session, None)
        session.outgoing = outgoing
        return session

    def blame(self, work: Work, sites: Collection[bytes]) -> None:
        """Note who spoilt the session, so that the next attempt goes on without."""
        session = self.current(work)
        self.records.blame(work, session.attempt, sites)

    def list_blamed(self, work: Work) -> frozenset[str]:
        """Who spoilt an attempt at this work."""
        return frozenset(self.registry.find_signer(id) for id in self.records.list_blamed(work))

    def first_participants(self, run: str) -> tuple[bytes, ...]:
        """The participants of a run's first session; none before it."""
        stored = self.records.first_descriptor(run)
        return SessionDescriptor.from_bytes(stored).participants if stored else ()

    def forget(self, run: str, through: int) -> None:
        """The rounds of a run up to one are over."""
        for work in [work for work in self._live if work.run == run and work.round <= through]:
            del self._live[work]
        self.records.forget(run, through)

    def list_unanswered(self, site: str) -> Iterator[SecureMessage]:
        """What a site that comes back has yet to answer, or to hear, in every session under way."""
        for work, session in self._live.items():
            id = session.id_of(site)
            if id is not None and (message := session.outgoing.get(id)) is not None:
                yield SecureMessage(work, message)

    def find_share(self, site: str, sha256: str) -> FileSlice | None:
        """Where the box of this digest lies, if it is one that the site has to answer for now."""
        for work, session in self._live.items():
            id, state = session.id_of(site), session.state
            if id is None or not isinstance(state, SharingServer):
                continue
            if (place := state.locate_share(id, bytes.fromhex(sha256))) is not None:
                path = self.inbox.update(work.run, work.round, session.names[place.dealer])
                return FileSlice(path, place.offset, place.num_bytes)
        return None

    def _record(self, work: Work, session: SecAggSession, message: bytes | None, words: bytes | None = None) -> None:
        try:
            self.records.append(work, session.attempt, message, words)
        except StoreError:
            self._live.pop(work, None)
            raise

    def _new(
        self, work: Work, attempt: int, descriptor: SessionDescriptor, roster: Roster, secret: Secret
    ) -> SecAggSession:
        state = new_state(descriptor, roster, secret, partial(self.choose, work.run))
        active = {site_id(key): site for site, key in self.registry.signing_keys().items()}
        names = {id: active.get(id) or self.registry.find_signer(id) for id in descriptor.participants}
        return SecAggSession(attempt, state, names, dict.fromkeys(descriptor.participants, state.offer()))

    def _rebuilt(self, work: Work, stored: StoredSession) -> SecAggSession:
        descriptor = SessionDescriptor.from_bytes(stored.descriptor)
        roster = self.rosters.roster(stored.roster_version)
        session = self._new(work, stored.attempt, descriptor, roster, stored.secret)
        for message in stored.messages:
            if message is None:
                session.outgoing = session.state.close()
                continue
            signed = SignedMessage.read(Reader(message, "a recorded message"))
            refusal = self._received_again(work, session, message, signed)
            if refusal is not None:
                raise StoreError(f"a recorded message of a secure sum is refused now: {refusal.reason}")
            session.heard.add((signed.sender, signed.kind))
        return session

    def _received_again(
        self, work: Work, session: SecAggSession, message: bytes, signed: SignedMessage
    ) -> Rejection | None:
        """A recorded message; what came beside it was checked against it then."""
        state, descriptor = session.state, session.descriptor
        if isinstance(state, SharingServer) and is_out_of_band(descriptor):
            if signed.kind is Kind.DEAL:
                return apply_message(state, message, boxes=read_recorded_shares(state, signed))
            if signed.kind is Kind.SUM:
                path = self.inbox.sums(work.run, work.round, session.names[signed.sender])
                named = SumDigest.from_bytes(signed.body)
                return apply_message(state, message, named.sha256, state.sum_bytes, sums=open_sum_shares(path))
        digest = signed.body if signed.kind is Kind.MASKED else None
        return apply_message(state, message, digest, descriptor.num_words * descriptor.ring.word_bytes)
