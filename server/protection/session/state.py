"""A common interface to the server state machines of all secure aggregation modes."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from typing import TypeAlias

from ....errors import StaleRound
from ....privacy.secagg.abort import Rejection
from ....privacy.secagg.crypto.roster import Roster
from ....privacy.secagg.frozen.server.groups import GroupServer, create_masking_server
from ....privacy.secagg.frozen.server.share_files import ShareInfo
from ....privacy.secagg.frozen.server.share_phases import SharingServer
from ....privacy.secagg.frozen.server.share_verification import Candidates
from ....privacy.secagg.frozen.sharing.sums import ColumnReader
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ....privacy.secagg.server.state_machine import MaskingServer
from ....privacy.secrets import Secret

SecAggState: TypeAlias = MaskingServer | GroupServer | SharingServer
# Selects the candidates to sum, with integer weights in mode "shares". Called only in modes that compute distances.
SiteSelector: TypeAlias = Callable[[SessionDescriptor, Candidates], Collection[bytes]]


def new_state(session: SessionDescriptor, roster: Roster, secret: Secret, choose: SiteSelector) -> SecAggState:
    """Create the state machine for the session's mode.

    Raises:
        ConfigError: A participant is not in the roster.
    """
    if session.mode in (Mode.SKETCH, Mode.SHARES):
        return SharingServer(session, roster, secret, lambda candidates: choose(session, candidates))
    return create_masking_server(session, roster)


def snapshot_state(state: SecAggState) -> SecAggState:
    """Copy the state so that another thread can read it while late messages arrive."""
    snapshot = copy.copy(state)
    match snapshot:
        case MaskingServer():
            snapshot.unmask = dict(snapshot.unmask)
        case GroupServer():
            snapshot.groups, snapshot.lost = tuple(map(_snapshot_masking, snapshot.groups)), dict(snapshot.lost)
        case SharingServer():
            snapshot.masks, snapshot.sums = _snapshot_masking(snapshot.masks), dict(snapshot.sums)
    return snapshot


def _snapshot_masking(state: MaskingServer) -> MaskingServer:
    snapshot = copy.copy(state)
    snapshot.unmask = dict(snapshot.unmask)
    return snapshot


def apply_message(
    state: SecAggState,
    message: bytes,
    words_digest: bytes | None = None,
    num_bytes: int = 0,
    boxes: Mapping[bytes, ShareInfo] | None = None,
    sums: ColumnReader | None = None,
) -> Rejection | None:
    """Pass a message and the description of its uploaded file to the state machine. Return any rejection.

    ``words_digest`` and ``num_bytes`` are the file's SHA-256 and size. In the mode ``shares``, ``boxes`` describes its
    encrypted shares by recipient, and ``sums`` reads a site's shares of the aggregate.
    """
    if isinstance(state, SharingServer):
        return state.receive(message, words_digest=words_digest, num_bytes=num_bytes, boxes=boxes, sums=sums)
    return state.receive(message, words_digest=words_digest, num_bytes=num_bytes)


def get_uploaders(state: SecAggState) -> frozenset[bytes]:
    """Return the ids of the sites whose masked or secret-shared updates have arrived."""
    return state.contributors if isinstance(state, SharingServer) else frozenset(state.masked)


def get_contributors(state: SecAggState) -> frozenset[bytes]:
    """Return the ids of the sites whose updates are in the sum, or in a group's sum."""
    return frozenset(state.weights) if isinstance(state, SharingServer) else frozenset(state.masked)


def uses_shares(state: SecAggState) -> bool:
    """Return whether sites secret-share their updates instead of masking them."""
    return state.descriptor.mode is Mode.SHARES


def compute_upload_size(state: SecAggState, site: bytes) -> int:
    """Return the size in bytes of a site's masked vector or encrypted shares.

    Raises:
        StaleRound: The sharing phase has not started, or does not include this site.
    """
    if isinstance(state, SharingServer) and uses_shares(state):
        if site not in state.survivors:
            raise StaleRound("secure aggregation has moved on to secret-sharing the updates without this site")
        return state.deal_bytes(site)
    if isinstance(state, MaskingServer):
        return state.upload_bytes
    return state.descriptor.num_words * state.descriptor.ring.word_bytes


def matches_session(state: SecAggState, sid: bytes) -> bool:
    """Return whether the session id ``sid`` is that of this session or, in mode ``groups``, of one of its groups."""
    if isinstance(state, GroupServer):
        return any(group.descriptor.sid == sid for group in state.groups)
    return state.descriptor.sid == sid
