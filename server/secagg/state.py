"""The state of a secure sum at the server, whatever its protection."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Mapping
from typing import TypeAlias

from ...errors import StaleRound
from ...privacy.secagg.abort import Rejection
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ...privacy.secagg.server.groups import GroupServer
from ...privacy.secagg.server.share_files import ShareInfo
from ...privacy.secagg.server.share_phases import SharingServer
from ...privacy.secagg.server.share_verification import Candidates
from ...privacy.secagg.server.state_machine import MaskingServer
from ...privacy.secrets import Secret
from ...privacy.sharing.sums import ColumnReader

SumState: TypeAlias = MaskingServer | GroupServer | SharingServer
# Which of the sites judged are to be in the sum, of shares also how often; asked only where there are distances.
Choose: TypeAlias = Callable[[SessionDescriptor, Candidates], Collection[bytes]]


def new_state(session: SessionDescriptor, roster: Roster, secret: Secret, choose: Choose) -> SumState:
    """A session in which nobody has said anything.

    Raises:
        ConfigError: a participant is not in the roster.
    """
    match session.mode:
        case Mode.GROUPS:
            return GroupServer(session, roster)
        case Mode.SKETCH | Mode.SHARES:
            return SharingServer(session, roster, secret, lambda judged: choose(session, judged))
        case _:
            return MaskingServer(session, roster)


def snapshot_state(state: SumState) -> SumState:
    """The state as it is now: no message that comes later changes it, whatever thread reads it."""
    now = copy.copy(state)
    match now:
        case MaskingServer():
            now.unmask = dict(now.unmask)
        case GroupServer():
            now.groups, now.lost = tuple(map(_sum_as_it_is, now.groups)), dict(now.lost)
        case SharingServer():
            now.masks, now.sums = _sum_as_it_is(now.masks), dict(now.sums)
    return now


def _sum_as_it_is(state: MaskingServer) -> MaskingServer:
    now = copy.copy(state)
    now.unmask = dict(now.unmask)
    return now


def apply_message(
    state: SumState,
    message: bytes,
    words_digest: bytes | None = None,
    num_bytes: int = 0,
    boxes: Mapping[bytes, ShareInfo] | None = None,
    sums: ColumnReader | None = None,
) -> Rejection | None:
    """Let a state take a message and what came as a file beside it, or say why it is refused."""
    if isinstance(state, SharingServer):
        return state.receive(message, words_digest=words_digest, num_bytes=num_bytes, boxes=boxes, sums=sums)
    return state.receive(message, words_digest=words_digest, num_bytes=num_bytes)


def get_uploaders(state: SumState) -> frozenset[bytes]:
    """The ids of the sites whose updates have come, masked or in shares."""
    return state.contributors if isinstance(state, SharingServer) else frozenset(state.masked)


def get_contributors(state: SumState) -> frozenset[bytes]:
    """The ids of the sites whose updates are in the sum, or in the sums of groups."""
    return frozenset(state.weights) if isinstance(state, SharingServer) else frozenset(state.masked)


def uses_shares(state: SumState) -> bool:
    """Whether sites send no masked words, but sealed shares of their updates for each other."""
    return state.descriptor.mode is Mode.SHARES


def compute_upload_size(state: SumState, site: bytes) -> int:
    """How long the file is in which a site's update leaves: its masked words, or its sealed shares.

    Raises:
        StaleRound: shares are not dealt yet, or without this site.
    """
    if isinstance(state, SharingServer) and uses_shares(state):
        if site not in state.survivors:
            raise StaleRound("the updates are shared without this site")
        return state.deal_bytes(site)
    return state.descriptor.num_words * state.descriptor.ring.word_bytes


def matches_session(state: SumState, sid: bytes) -> bool:
    """Whether a message with this session id belongs here."""
    if isinstance(state, GroupServer):
        return any(group.descriptor.sid == sid for group in state.groups)
    return state.descriptor.sid == sid
