"""A common interface to the server state machines of all secure aggregation modes."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TYPE_CHECKING, TypeAlias

from ...core import extensions
from ...errors import StaleRound
from ...privacy.secagg.abort import Rejection
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ...privacy.secagg.server.state_machine import MaskingServer
from ...privacy.secrets import Secret

if TYPE_CHECKING:
    from typing_extensions import TypeIs

# The aliases are strings, because evaluating them would load the extension.
SecAggState: TypeAlias = "MaskingServer | extensions.frozen_modes.GroupServer | extensions.frozen_modes.SharingServer"
# Selects the candidates to sum, with integer weights in mode "shares". Called only in modes that compute distances.
SiteSelector: TypeAlias = "Callable[[SessionDescriptor, extensions.frozen_modes.Candidates], Collection[bytes]]"


def new_state(session: SessionDescriptor, roster: Roster, secret: Secret, choose: SiteSelector) -> SecAggState:
    """Create the state machine for the session's mode.

    Raises:
        ConfigError: A participant is not in the roster.
    """
    if session.mode is Mode.MASKS:
        return MaskingServer(session, roster)
    if session.mode in (Mode.SKETCH, Mode.SHARES):
        return extensions.frozen_modes.SharingServer(session, roster, secret, partial(choose, session))
    return extensions.frozen_modes.create_masking_server(session, roster)


def is_sharing(state: SecAggState) -> TypeIs[extensions.frozen_modes.SharingServer]:
    """Return whether the mode is ``sketch`` or ``shares``, without loading their extension for ``masks``."""
    return not isinstance(state, MaskingServer) and isinstance(state, extensions.frozen_modes.SharingServer)


def snapshot_state(state: SecAggState) -> SecAggState:
    """Copy the state so that another thread can read it while late messages arrive."""
    return state.snapshot()


def apply_message(
    state: SecAggState,
    message: bytes,
    words_digest: bytes | None = None,
    num_bytes: int = 0,
    boxes: Mapping[bytes, extensions.frozen_modes.ShareInfo] | None = None,
    sums: extensions.frozen_modes.ColumnReader | None = None,
) -> Rejection | None:
    """Pass a message and the description of its uploaded file to the state machine. Return any rejection.

    ``words_digest`` and ``num_bytes`` are the file's SHA-256 and size. In the mode ``shares``, ``boxes`` describes its
    encrypted shares by recipient, and ``sums`` reads a site's shares of the aggregate.
    """
    if is_sharing(state):
        return state.receive(message, words_digest=words_digest, num_bytes=num_bytes, boxes=boxes, sums=sums)
    return state.receive(message, words_digest=words_digest, num_bytes=num_bytes)


def get_uploaders(state: SecAggState) -> frozenset[bytes]:
    """Return the ids of the sites whose masked or secret-shared updates have arrived."""
    return state.contributors if is_sharing(state) else frozenset(state.masked)


def get_contributors(state: SecAggState) -> frozenset[bytes]:
    """Return the ids of the sites whose updates are in the sum, or in a group's sum."""
    return frozenset(state.weights) if is_sharing(state) else frozenset(state.masked)


def uses_shares(state: SecAggState) -> bool:
    """Return whether sites secret-share their updates instead of masking them."""
    return state.descriptor.mode is Mode.SHARES


def uses_files(state: SecAggState) -> bool:
    """Return whether the secret shares are too large for messages, and are transferred as files."""
    return is_sharing(state) and state.out_of_band


def compute_upload_size(state: SecAggState, site: bytes) -> int:
    """Return the size in bytes of a site's masked vector or encrypted shares.

    Raises:
        StaleRound: The sharing phase has not started, or does not include this site.
    """
    if is_sharing(state) and uses_shares(state):
        if site not in state.survivors:
            raise StaleRound("secure aggregation has moved on to secret-sharing the updates without this site")
        return state.deal_bytes(site)
    if isinstance(state, MaskingServer):
        return state.upload_bytes
    return state.descriptor.num_words * state.descriptor.ring.word_bytes


def matches_session(state: SecAggState, sid: bytes) -> bool:
    """Return whether the session id ``sid`` is that of this session or, in mode ``groups``, of one of its groups."""
    if isinstance(state, MaskingServer) or is_sharing(state):
        return state.descriptor.sid == sid
    return any(group.descriptor.sid == sid for group in state.groups)
