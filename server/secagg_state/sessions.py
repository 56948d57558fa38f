"""Active secure aggregation sessions, with a message log from which they are rebuilt after a restart."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from ...core import extensions
from ...errors import AccessDenied, SecureSumFailed, StaleRound, StoreError
from ...privacy.secagg.abort import Rejection, to_rejection
from ...privacy.secagg.crypto.encoding import Reader
from ...privacy.secagg.crypto.prg import Words
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.crypto.signing import Kind, SignedMessage, site_id
from ...privacy.secagg.parameters.descriptor import SessionDescriptor
from ...privacy.secagg.server.state_machine import MaskingPhase, MaskingServer
from ...privacy.secrets import Secret
from ...protos.messages import SecureMessage, Work
from ..storage.blobs import FileSlice, Inbox
from ..storage.registry import Registry
from ..storage.rosters import Rosters
from ..storage.secagg import SecAggRecords, StoredSession
from .session_state import SecAggState, apply_message, compute_upload_size, get_uploaders, is_sharing, new_state

SECRET_BYTES = 32  # size of the seed for the server's private randomness in a session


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
    state: SecAggState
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
        return frozenset(self.names[id] for id in get_uploaders(self.state))

    @property
    def trained(self) -> frozenset[str]:
        """``masked``, or the names of the sites that are ready to mask while the session waits for that."""
        if isinstance(self.state, MaskingServer) and self.state.phase is MaskingPhase.READY:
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
    choose: Callable[[str, SessionDescriptor, extensions.frozen_modes.Candidates], Collection[bytes]]  # the selection
    inbox: Inbox
    _live: dict[Work, SecAggSession] = field(default_factory=dict)

    def open(self, work: Work, attempt: int, descriptor: SessionDescriptor, roster: Roster) -> SecAggSession:
        """Open a session, replacing that of an earlier attempt.

        Raises:
            ConfigError: A participant is not in the roster.
        """
        secret = Secret(secrets.token_bytes(SECRET_BYTES))
        session = self._create(work, attempt, descriptor, roster, secret)
        self.records.open(work, attempt, descriptor.to_bytes(), roster.version, secret)
        self._live[work] = session
        return session

    def find(self, work: Work) -> SecAggSession | None:
        """Return the newest session for ``work``, or None."""
        if work not in self._live and (stored := self.records.newest(work)) is not None:
            self._live[work] = self._rebuild(work, stored)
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
        boxes: Mapping[bytes, extensions.frozen_modes.ShareInfo] | None = None,
        sums: extensions.frozen_modes.ColumnReader | None = None,
    ) -> Rejection | None:
        """Apply and store a site's message. Return the rejection if the protocol does not accept it.

        A masked vector is either passed as ``words``, or already uploaded and identified by digest and size. ``boxes``
        (encrypted shares) and ``sums`` describe the contents of files that were uploaded out of band.

        Raises:
            StaleRound: There is no active session.
            AccessDenied: The message names another sender.
        """
        session = self.current(work)
        try:
            signed = SignedMessage.read(Reader(message, "a signed message"))  # encrypted shares may follow it
        except SecureSumFailed as error:
            return to_rejection(error)
        session.require_own(site, signed)
        if words is not None:
            words_digest, num_bytes = hashlib.sha256(words).digest(), len(words)
        rejection = apply_message(session.state, message, words_digest, num_bytes, boxes, sums)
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
        unsigned, masked = session.descriptor.ring.unsigned, get_uploaders(session.state)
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

    def first_participants(self, run: str) -> tuple[bytes, ...]:
        """Return the participants of a run's first session, or () if it has had none."""
        stored = self.records.first_descriptor(run)
        return SessionDescriptor.from_bytes(stored).participants if stored else ()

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

    def find_share(self, site: str, sha256: str) -> FileSlice | None:
        """Locate the encrypted share with this digest, if the site needs it in the current phase."""
        found = self.locate_share(site, sha256)
        return found[0] if found else None

    def locate_share(self, site: str, sha256: str) -> tuple[FileSlice, Work] | None:
        """Return the result of ``find_share`` with the work that the share belongs to."""
        for work, session in self._live.items():
            id, state = session.id_of(site), session.state
            if id is None or not is_sharing(state):
                continue
            if (place := state.locate_share(id, bytes.fromhex(sha256))) is not None:
                path = self.inbox.update(work.run, work.round, session.names[place.dealer])
                return FileSlice(path, place.offset, place.num_bytes), work
        return None

    def _record(self, work: Work, session: SecAggSession, message: bytes | None, words: bytes | None = None) -> None:
        try:
            self.records.append(work, session.attempt, message, words)
        except StoreError:
            self._live.pop(work, None)
            raise

    def _create(
        self, work: Work, attempt: int, descriptor: SessionDescriptor, roster: Roster, secret: Secret
    ) -> SecAggSession:
        state = new_state(descriptor, roster, secret, partial(self.choose, work.run))
        active = {site_id(key): site for site, key in self.registry.signing_keys().items()}
        names = {id: active.get(id) or self.registry.find_signer(id) for id in descriptor.participants}
        return SecAggSession(attempt, state, names, dict.fromkeys(descriptor.participants, state.offer()))

    def _rebuild(self, work: Work, stored: StoredSession) -> SecAggSession:
        descriptor = SessionDescriptor.from_bytes(stored.descriptor)
        roster = self.rosters.roster(stored.roster_version)
        session = self._create(work, stored.attempt, descriptor, roster, stored.secret)
        for message in stored.messages:
            if message is None:
                session.outgoing = session.state.close()
                continue
            signed = SignedMessage.read(Reader(message, "a recorded message"))
            rejection = self._replay(work, session, message, signed)
            if rejection is not None:
                raise StoreError(f"a stored secure aggregation message was rejected on replay: {rejection.reason}")
            session.recorded.add((signed.sender, signed.kind))
        return session

    def _replay(self, work: Work, session: SecAggSession, message: bytes, signed: SignedMessage) -> Rejection | None:
        """Replay a stored message. Its accompanying file was verified when it first arrived."""
        state = session.state
        if is_sharing(state) and state.out_of_band and signed.kind in (Kind.DEAL, Kind.SUM):
            sums = self.inbox.sums(work.run, work.round, session.names[signed.sender])
            return extensions.frozen_modes.replay_upload(state, message, signed, sums)
        digest = signed.body if signed.kind is Kind.MASKED else None
        return apply_message(state, message, digest, compute_upload_size(state, signed.sender) if digest else 0)
