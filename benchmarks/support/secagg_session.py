"""An in-process secure aggregation session, recorded so that each protocol step can be timed.

Shape suffix: D coordinates.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.privacy.secagg.client.join import join
from foedus.privacy.secagg.client.masking import mask
from foedus.privacy.secagg.client.member import LocalContext, Member
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import SiteState, Step
from foedus.privacy.secagg.client.state_machine import receive
from foedus.privacy.secagg.crypto.prg import Ring, Suite, Words
from foedus.privacy.secagg.crypto.roster import Roster, create_roster
from foedus.privacy.secagg.crypto.signing import SignedMessage, site_id
from foedus.privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from foedus.privacy.secagg.parameters.thresholds import share_threshold
from foedus.privacy.secagg.server.state_machine import MaskingPhase, MaskingServer

FEDERATION = "bench"
DIGEST = hashlib.sha256(b"the same work for all").digest()
COLLUDING_PERCENT = 20


@dataclass(frozen=True)
class Group:
    """The participants and parameters of a session."""

    members: tuple[Member, ...]
    roster: Roster
    descriptor: SessionDescriptor

    @property
    def local(self) -> LocalContext:
        """The session parameters that each site derives locally."""
        return LocalContext(
            num_coordinates=self.descriptor.num_coordinates,
            layout_digest=DIGEST,
            model_digest=DIGEST,
            config_digest=DIGEST,
        )


@dataclass
class Session:
    """A recorded session.

    Attributes:
        collection: The server's final state.
        before: The first site's state and incoming message, by the phase of its reply.
        messages: The server's incoming messages with their masked vector digests. None marks the end of a phase.
        rows: Each site's masked vector.
    """

    group: Group
    collection: MaskingServer
    before: dict[MaskingPhase, tuple[SiteState, bytes]] = field(default_factory=dict)
    messages: list[tuple[bytes, bytes | None] | None] = field(default_factory=list)
    rows: dict[bytes, Words] = field(default_factory=dict)


def make_group(n: int, d: int) -> Group:
    """Create n sites with fresh keys and a session that tolerates 20% of them colluding."""
    operator = Ed25519PrivateKey.generate()
    keys = sorted((Ed25519PrivateKey.generate() for _ in range(n)), key=lambda key: site_id(_public(key)))
    roster = create_roster(operator, FEDERATION, 1, tuple(map(_public, keys)))
    colluders = -(-n * COLLUDING_PERCENT // 100)
    descriptor = SessionDescriptor(
        suite=Suite.AES_256_CTR,
        federation=FEDERATION,
        run="bench",
        round=1,
        attempt=1,
        mode=Mode.MASKS,
        roster_digest=roster.digest,
        participants=tuple(site_id(_public(key)) for key in keys),
        num_coordinates=d,
        layout_digest=DIGEST,
        model_digest=DIGEST,
        config_digest=DIGEST,
        ring=Ring.W32,
        clip_norm=8.0,
        scale=1024.0,
        weighted=False,
        degree=0,
        threshold=share_threshold(n, colluders, 0),
        dropouts=0,
        colluders=colluders,
        rule="mean",
        min_sites=max(5, colluders + 3),
        min_survivors=max(5, colluders + 3, -(-n // 2)),
        deadlines_seconds=(60,) * 5,
    )
    policy = SumPolicy(colluding_percent=COLLUDING_PERCENT)
    return Group(tuple(Member(key, FEDERATION, _public(operator), policy) for key in keys), roster, descriptor)


def record_session(group: Group, update_D: npt.NDArray[np.float32], dropouts: int = 0) -> Session:
    """Run a session in which all sites send the same update. The last ``dropouts`` leave after sharing keys."""
    collection = MaskingServer(group.descriptor, group.roster)
    session, states = Session(group, collection), {}
    dropped = {member.site for member in group.members[len(group.members) - dropouts :]}
    members = {member.site: member for member in group.members}
    for site, member in members.items():
        step = join(collection.offer(), member, group.local)
        assert isinstance(step, Step), step
        _deliver(session, states, site, step)
    for phase in (MaskingPhase.SHARES, MaskingPhase.MASKED, MaskingPhase.ACKS, MaskingPhase.UNMASK):
        session.messages.append(None)
        for site, message in collection.close().items():
            first = site == group.members[0].site
            if first:
                session.before[phase] = states[site], message
            step = receive(states[site], message, members[site])
            _deliver(session, states, site, step)
            if phase is MaskingPhase.MASKED and site not in dropped:
                step = mask(states[site], update_D, members[site])
                assert step.words is not None
                session.rows[site] = step.words
                _deliver(session, states, site, step)
    return session


def masked_state(session: Session) -> SiteState:
    """Return the first site's state just before masking."""
    state, delivery = session.before[MaskingPhase.MASKED]
    return receive(state, delivery, session.group.members[0]).state


def time_server_phases(session: Session) -> Mapping[MaskingPhase, float]:
    """Replay the session and return the server's CPU seconds per phase."""
    collection, seconds, started = (
        MaskingServer(session.group.descriptor, session.group.roster),
        {},
        time.process_time(),
    )
    num_bytes = session.group.descriptor.num_words * session.group.descriptor.ring.word_bytes
    for item in [*session.messages, None]:
        phase = collection.phase
        if item is not None:
            refusal = collection.receive(item[0], words_digest=item[1], num_bytes=num_bytes)
            assert refusal is None, refusal
            continue
        if phase is not MaskingPhase.UNMASK:
            collection.close()
        now = time.process_time()
        seconds[phase], started = now - started, now
    return seconds


def count_upload_bytes(session: Session) -> int:
    """Return the number of bytes that the first site sent."""
    site = session.group.members[0].site
    messages = [item[0] for item in session.messages if item is not None]
    return (
        sum(len(message) for message in messages if SignedMessage.from_bytes(message).sender == site)
        + session.rows[site].nbytes
    )


def _deliver(session: Session, states: dict[bytes, SiteState], site: bytes, step: Step) -> None:
    assert step.refusal is None, step.refusal
    states[site] = step.state
    if step.reply is None:
        return
    words = step.words
    digest = None if words is None else hashlib.sha256(words.data).digest()
    refusal = session.collection.receive(
        step.reply, words_digest=digest, num_bytes=0 if words is None else words.nbytes
    )
    assert refusal is None, refusal
    session.messages.append((step.reply, digest))


def _public(key: Ed25519PrivateKey) -> bytes:
    return key.public_key().public_bytes_raw()
