"""Active secure aggregation sessions, with a message log from which they are rebuilt after a restart."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np

from ...errors import AccessDenied, SecureSumFailed, StaleRound, StoreError
from ...privacy.secagg.abort import Rejection, to_rejection
from ...privacy.secagg.crypto.prg import Words
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.crypto.signing import Kind, SignedMessage, site_id
from ...privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ...privacy.secagg.server.state_machine import MaskingPhase, MaskingServer
from ...protos.messages import SecureMessage, Work
from ..storage.registry import Registry
from ..storage.rosters import Rosters
from ..storage.secagg import SecAggRecords, StoredSession


@dataclass(slots=True, eq=False)
class SecAggSession:
    """An active secure aggregation session.

    Attributes:
        attempt: The attempt at the round or query.
        state: The protocol state machine.
        names: The participants' names, by id.
        outgoing: The last message sent to each remaining participant, by id.
    """

    attempt: int
    state: MaskingServer
    names: Mapping[bytes, str]
    outgoing: Mapping[bytes, bytes] = field(default_factory=dict)
    recorded: set[tuple[bytes, Kind]] = field(default_factory=set)  # (sender, kind) of the stored messages

    @property
    def descriptor(self) -> SessionDescriptor:
        return self.state.descriptor

    def id_of(self, site: str) -> bytes | None:
        """Return a site's participant id, or None if it is not a participant."""
        return next((id for id, name in self.names.items() if name == site), None)

    def require_own(self, site: str, signed: SignedMessage) -> None:
        """Raise AccessDenied for a message in another site's name."""
        if signed.sender != self.id_of(site):
            raise AccessDenied(
                f"{site} sent a secure aggregation message with the sender id {signed.sender.hex()[:12]}, "
                "expected its own"
            )

    @property
    def waiting(self) -> frozenset[str]:
        """Names of the sites that have not responded in this phase."""
        return frozenset(self.names[id] for id in self.state.waiting)

    @property
    def masked(self) -> frozenset[str]:
        """Names of the sites whose masked updates have arrived."""
        return frozenset(self.names[id] for id in self.state.masked)

    @property
    def trained(self) -> frozenset[str]:
        """``masked``, or the names of the sites that are ready to mask while the session waits for that."""
        if self.state.phase is MaskingPhase.READY:
            return frozenset(self.names[id] for id in self.state.ready)
        return self.masked


@dataclass(slots=True)
class SecAggSessions:
    """All active sessions, by work. After a restart, each is rebuilt from its log on first use.

    An accepted message is stored before it has any visible effect. If storing fails, ``StoreError`` is raised and the
    in-memory session is dropped, so the session continues from its log.
    """

    records: SecAggRecords
    rosters: Rosters
    registry: Registry
    _live: dict[Work, SecAggSession] = field(default_factory=dict)

    def open(self, work: Work, attempt: int, descriptor: SessionDescriptor, roster: Roster) -> SecAggSession:
        """Open a session, replacing that of an earlier attempt.

        Raises:
            ConfigError: A participant is not in the roster.
        """
        session = self._create(attempt, descriptor, roster)
        self.records.open(work, attempt, descriptor.to_bytes(), roster.version)
        self._live[work] = session
        return session

    def find(self, work: Work) -> SecAggSession | None:
        """Return the newest session for ``work``, or None. A stored session of another mode than masks is ignored."""
        if work not in self._live and (stored := self.records.newest(work)) is not None:
            descriptor = SessionDescriptor.from_bytes(stored.descriptor)
            if descriptor.mode is Mode.MASKS:
                self._live[work] = self._rebuild(descriptor, stored)
        return self._live.get(work)

    def current(self, work: Work) -> SecAggSession:
        """Return the newest session for ``work``, or raise ``StaleRound``."""
        session = self.find(work)
        if session is None:
            raise StaleRound(f"no secure aggregation session is active for {work}")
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
    ) -> Rejection | None:
        """Apply and store a site's message. Return the rejection if the protocol does not accept it.

        A masked vector is either passed as ``words``, or already uploaded and identified by digest and size.

        Raises:
            StaleRound: There is no active session.
            AccessDenied: The message names another sender.
        """
        session = self.current(work)
        try:
            signed = SignedMessage.from_bytes(message)
        except SecureSumFailed as error:
            return to_rejection(error)
        session.require_own(site, signed)
        if words is not None:
            words_digest, num_bytes = hashlib.sha256(words).digest(), len(words)
        rejection = session.state.receive(message, words_digest=words_digest, num_bytes=num_bytes)
        # Only a sender's first message of each kind is stored. A re-signed duplicate has no effect.
        if rejection is None and (signed.sender, signed.kind) not in session.recorded:
            self._record(work, session, message, words if signed.kind is Kind.MASKED else None)
            session.recorded.add((signed.sender, signed.kind))
        return rejection

    def list_masked_vectors(self, work: Work) -> list[tuple[bytes, Words]]:
        """Return (site id, masked vector) for each contributor whose vector was sent inline."""
        session = self.current(work)
        rows = (
            (SignedMessage.from_bytes(message).sender, words)
            for message, words in self.records.list_masked_vectors(work, session.attempt)
        )
        unsigned, masked = session.descriptor.ring.unsigned, session.state.masked
        return [(id, np.frombuffer(words, unsigned)) for id, words in rows if id in masked]

    def list_answered(self, site: str, work: Work) -> list[str]:
        """Return the sites no longer awaited after a message from ``site``: none, that site or all."""
        session = self.current(work)
        waiting = session.waiting
        if not waiting:
            return list(session.names.values())
        return [] if site in waiting else [site]

    def is_awaited(self, site: str, work: Work) -> bool:
        """Return whether the current phase of an active session lacks a site's response."""
        return work in self._live and site in self._live[work].waiting

    def close(self, work: Work) -> SecAggSession:
        """End the current phase and set ``outgoing`` to the messages of the next one.

        Raises:
            SecureSumFailed: The session was aborted.
        """
        session = self.current(work)
        try:
            outgoing = session.state.close()
        except SecureSumFailed:
            del self._live[work]  # rebuild the state from the log, so that the phase can wait for more responses
            self.find(work)
            raise
        self._record(work, session, None)
        session.outgoing = outgoing
        return session

    def blame(self, work: Work, sites: Collection[bytes]) -> None:
        """Record the sites that corrupted the session, so that the next attempt excludes them."""
        session = self.current(work)
        self.records.blame(work, session.attempt, sites)

    def list_blamed(self, work: Work) -> frozenset[str]:
        """Return the sites that corrupted an attempt at this work."""
        return frozenset(self.registry.find_signer(id) for id in self.records.list_blamed(work))

    def list_ready(self, work: Work) -> frozenset[str]:
        """Return the sites that have reported a trained update in any attempt with narrow words."""
        ids = {SignedMessage.from_bytes(message).sender for message in self.records.list_messages(work, Kind.READY)}
        return frozenset(map(self.registry.find_signer, ids))

    def forget(self, run: str, through: int) -> None:
        """Discard the sessions of a run up to and including round ``through``."""
        for work in [work for work in self._live if work.run == run and work.round <= through]:
            del self._live[work]
        self.records.forget(run, through)

    def list_unanswered(self, site: str) -> Iterator[SecureMessage]:
        """Yield the latest message of each active session for a reconnecting site."""
        for work, session in self._live.items():
            id = session.id_of(site)
            if id is not None and (message := session.outgoing.get(id)) is not None:
                yield SecureMessage(work, message)

    def _record(self, work: Work, session: SecAggSession, message: bytes | None, words: bytes | None = None) -> None:
        try:
            self.records.append(work, session.attempt, message, words)
        except StoreError:
            self._live.pop(work, None)
            raise

    def _create(self, attempt: int, descriptor: SessionDescriptor, roster: Roster) -> SecAggSession:
        state = MaskingServer(descriptor, roster)
        active = {site_id(key): site for site, key in self.registry.signing_keys().items()}
        names = {id: active.get(id) or self.registry.find_signer(id) for id in descriptor.participants}
        return SecAggSession(attempt, state, names, dict.fromkeys(descriptor.participants, state.offer()))

    def _rebuild(self, descriptor: SessionDescriptor, stored: StoredSession) -> SecAggSession:
        session = self._create(stored.attempt, descriptor, self.rosters.roster(stored.roster_version))
        for message in stored.messages:
            if message is None:
                session.outgoing = session.state.close()
                continue
            signed = SignedMessage.from_bytes(message)
            # A masked vector was checked against its signed digest when it first arrived.
            rejection = session.state.receive(message, words_digest=signed.body, num_bytes=session.state.upload_bytes)
            if rejection is not None:
                raise StoreError(f"a stored secure aggregation message was rejected on replay: {rejection.reason}")
            session.recorded.add((signed.sender, signed.kind))
        return session
