"""Server side of ``protection = "groups"``: one secure aggregation per group of sites, advanced in lockstep.

f is the number of Byzantine sites. A "bad dealer" is a site that sent invalid secret shares.
Shape suffixes: D coordinates.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field

from ....errors import SecureSumFailed
from ....privacy.secagg.abort import AbortCode, Rejection, abort, to_rejection
from ....privacy.secagg.crypto.encoding import DIGEST_BYTES
from ....privacy.secagg.crypto.prg import Words
from ....privacy.secagg.crypto.roster import Roster
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ....privacy.secagg.server.state_machine import MaskingPhase, MaskingServer, encode_offer
from ....privacy.secagg.server.unmasking import RecoveredMasks, UnmaskedSum, recover_masks, unmask_sum
from ..parameters.groups import derive_group_sessions, min_groups


@dataclass(slots=True)
class GroupServer:
    """Server state machine of the groups mode, with the interface of ``MaskingServer``.

    A group with too few sites or a bad dealer is dropped from the attempt. The rest continue while 2f + 1 remain.

    Attributes:
        descriptor: the parent session.
        phase: the phase of all remaining groups.
        groups: each group's state machine, in order.
        lost: the reason for each dropped group, by index.

    Raises:
        ConfigError: a participant is not in the roster.
    """

    descriptor: SessionDescriptor
    roster: Roster
    phase: MaskingPhase = MaskingPhase.KEYS
    groups: tuple[MaskingServer, ...] = ()
    lost: dict[int, Rejection] = field(default_factory=dict)
    _index_by_sid: dict[bytes, int] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        sessions = derive_group_sessions(self.descriptor)
        self.groups = tuple(MaskingServer(session, self.roster) for session in sessions)
        self._index_by_sid = {session.sid: index for index, session in enumerate(sessions)}

    @property
    def left(self) -> Mapping[int, MaskingServer]:
        """Remaining groups, by index."""
        return {index: group for index, group in enumerate(self.groups) if index not in self.lost}

    @property
    def revealing(self) -> bool:
        """Whether sites in any group may have revealed shares."""
        return self.phase is MaskingPhase.UNMASK

    @property
    def waiting(self) -> frozenset[bytes]:
        """Sites that have yet to respond in this phase."""
        return frozenset[bytes]().union(*(group.waiting for group in self.left.values()))

    @property
    def masked(self) -> frozenset[bytes]:
        """Sites whose masked vectors must be kept for unmasking."""
        return frozenset(site for group in self.left.values() for site in group.masked)

    def snapshot(self) -> GroupServer:
        """Copy the state, like ``MaskingServer.snapshot``."""
        snapshot = copy.copy(self)
        snapshot.groups, snapshot.lost = tuple(group.snapshot() for group in self.groups), dict(self.lost)
        return snapshot

    def offer(self) -> bytes:
        """Return the offer of the parent session. Each site replies in its group's session."""
        return encode_offer(self.descriptor, self.roster)

    def receive(self, message: bytes, *, words_digest: bytes | None = None, num_bytes: int = 0) -> Rejection | None:
        """Route a site's message to its group. Return the reason if it is rejected."""
        index = self._index_by_sid.get(message[1 : 1 + DIGEST_BYTES])
        if index is None:
            return Rejection(
                AbortCode.BAD_MESSAGE, "the message does not belong to any secure aggregation group of this round"
            )
        if index in self.lost:
            return Rejection(AbortCode.LATE, f"the round continues without group {index}: {self.lost[index].reason}")
        return self.groups[index].receive(message, words_digest=words_digest, num_bytes=num_bytes)

    def close(self) -> Mapping[bytes, bytes]:
        """End the phase in every group, and return the next message for each remaining site.

        Raises:
            SecureSumFailed: "too-few" groups remain; see ``require_groups``.
        """
        messages: dict[bytes, bytes] = {}
        for index, group in self.left.items():
            try:
                messages |= group.close()
            except SecureSumFailed as error:
                self.lost[index] = to_rejection(error)
        require_groups(self.descriptor, self.left, self.lost)
        self.phase = next(iter(self.left.values())).phase
        return messages


def require_groups(session: SessionDescriptor, left: Collection[int], lost: Mapping[int, Rejection]) -> None:
    """Raise SecureSumFailed("too-few") if fewer than 2f + 1 groups remain, with the sites blamed for the others."""
    needed = min_groups(session.byzantine)
    if len(left) < needed:
        index, first = next(iter(lost.items()))
        reason = f"{len(left)} of {len(left) + len(lost)} groups are left, expected at least {needed}"
        blamed = sorted(site for refusal in lost.values() for site in refusal.blamed)
        raise abort(AbortCode.TOO_FEW, f"{reason}; group {index} failed first: {first.reason}", blamed)


def create_masking_server(descriptor: SessionDescriptor, roster: Roster) -> MaskingServer | GroupServer:
    """Create the server state machine for a session in masks or groups mode.

    Raises:
        ConfigError: a participant is not in the roster.
    """
    return (GroupServer if descriptor.mode is Mode.GROUPS else MaskingServer)(descriptor, roster)


@dataclass(frozen=True, slots=True)
class GroupMasks:
    """Result of mask recovery, by group index: the masks of the ``opened`` groups, and why the rest were ``lost``."""

    opened: Mapping[int, RecoveredMasks]
    lost: Mapping[int, Rejection]


def recover_group_masks(collection: GroupServer) -> GroupMasks:
    """Recover the masks of each group, and record the groups for which that fails.

    Raises:
        SecureSumFailed: "too-few" if fewer than 2f + 1 groups can be unmasked, or "bad-dealer" if bad dealers have
            corrupted so many that the outstanding responses cannot help.
    """
    opened: dict[int, RecoveredMasks] = {}
    lost = dict(collection.lost)
    for index, group in collection.left.items():
        try:
            opened[index] = recover_masks(group)
        except SecureSumFailed as error:
            lost[index] = to_rejection(error)
    corrupted = [index for index in collection.left if index in lost and lost[index].code is AbortCode.BAD_DEALER]
    try:
        require_groups(collection.descriptor, opened, lost)
    except SecureSumFailed as error:
        if len(collection.left) - len(corrupted) < min_groups(collection.descriptor.byzantine):
            raise abort(AbortCode.BAD_DEALER, str(error), error.blamed) from None
        raise
    return GroupMasks(opened, lost)


def unmask_groups(
    collection: GroupServer, openings: GroupMasks, words_D: Callable[[bytes], Words]
) -> Iterator[tuple[int, UnmaskedSum]]:
    """Yield each group's index and sum. The group means are the inputs of the aggregation rule.

    Args:
        words_D: returns a survivor's masked vector. Called once per survivor.

    Raises:
        SecureSumFailed: "bad-list" if a vector has the wrong length or dtype.
    """
    for index, opening in openings.opened.items():
        rows = ((site, words_D(site)) for site in opening.survivors)
        yield index, unmask_sum(collection.groups[index].descriptor, opening, rows)
