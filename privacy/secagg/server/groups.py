"""The server's half of a session over groups: a collection for each group, closed together, lost one by one.

From the shares revealed in every group to a sum for each that can be opened.

Shape suffixes: D coordinates.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field

from ....errors import SecureSumFailed
from ..abort import AbortCode, Rejection, abort, to_rejection
from ..crypto.encoding import DIGEST_BYTES
from ..crypto.prg import Words
from ..crypto.roster import Roster
from ..parameters.descriptor import Mode, SessionDescriptor
from ..parameters.groups import derive_group_sessions, min_groups
from .state_machine import MaskingServer, Phase, encode_offer
from .unmasking import RecoveredMasks, UnmaskedSum, recover_masks, unmask_sum


@dataclass(slots=True)
class GroupServer:
    """One session over groups at the server, used as a ``SumCollection`` is.

    A group that has too few sites, or a bad dealer, is lost for this attempt; the others go on, while there are
    2f + 1 of them.

    Attributes:
        descriptor: the whole session.
        roster: of its sites.
        phase: of every group that is left.
        groups: every group's collection, in order.
        lost: why a group was given up, by its number.

    Raises:
        ConfigError: a participant is not in the roster.
    """

    descriptor: SessionDescriptor
    roster: Roster
    phase: Phase = Phase.KEYS
    groups: tuple[MaskingServer, ...] = ()
    lost: dict[int, Rejection] = field(default_factory=dict)
    _places: dict[bytes, int] = field(default_factory=dict, repr=False)

    def __post_init__(self) -> None:
        sessions = derive_group_sessions(self.descriptor)
        self.groups = tuple(MaskingServer(session, self.roster) for session in sessions)
        self._places = {session.sid: place for place, session in enumerate(sessions)}

    @property
    def left(self) -> Mapping[int, MaskingServer]:
        """The groups that are not lost, by their numbers."""
        return {place: group for place, group in enumerate(self.groups) if place not in self.lost}

    @property
    def revealing(self) -> bool:
        """Whether sites of any group may have given shares away."""
        return self.phase is Phase.UNMASK

    @property
    def waiting(self) -> frozenset[bytes]:
        """The sites still expected in this phase."""
        return frozenset[bytes]().union(*(group.waiting for group in self.left.values()))

    @property
    def masked(self) -> frozenset[bytes]:
        """The sites whose masked words are to be kept for ``opening``."""
        return frozenset(site for group in self.left.values() for site in group.masked)

    def offer(self) -> bytes:
        """What every participant is sent first: the whole session. A site answers in its group's."""
        return encode_offer(self.descriptor, self.roster)

    def receive(self, message: bytes, *, words_digest: bytes | None = None, num_bytes: int = 0) -> Rejection | None:
        """Take a message of a site, or say why it is refused; the others go on either way."""
        place = self._places.get(message[1 : 1 + DIGEST_BYTES])
        if place is None:
            return Rejection(AbortCode.BAD_MESSAGE, "the message is of no group's session")
        if place in self.lost:
            return Rejection(AbortCode.LATE, f"the round goes on without group {place}: {self.lost[place].reason}")
        return self.groups[place].receive(message, words_digest=words_digest, num_bytes=num_bytes)

    def close(self) -> Mapping[bytes, bytes]:
        """End the phase in every group: what each site that is still in the session is sent next.

        Raises:
            SecureSumFailed: "too-few" groups are left; sites that are to blame for lost ones are named.
        """
        messages: dict[bytes, bytes] = {}
        for place, group in self.left.items():
            try:
                messages |= group.close()
            except SecureSumFailed as error:
                self.lost[place] = to_rejection(error)
        require_groups(self.descriptor, self.left, self.lost)
        self.phase = next(iter(self.left.values())).phase
        return messages


def require_groups(session: SessionDescriptor, left: Collection[int], lost: Mapping[int, Rejection]) -> None:
    """Raise SecureSumFailed("too-few") for fewer than 2f + 1 groups, naming the sites to blame for those lost."""
    needed = min_groups(session.byzantine)
    if len(left) < needed:
        place, first = next(iter(lost.items()))
        reason = f"{len(left)} of {len(left) + len(lost)} groups are left, expected at least {needed}"
        blamed = sorted(site for refusal in lost.values() for site in refusal.blamed)
        raise abort(AbortCode.TOO_FEW, f"{reason}; group {place} was given up first: {first.reason}", blamed)


def create_masking_server(descriptor: SessionDescriptor, roster: Roster) -> MaskingServer | GroupServer:
    """The server's half of a session, whatever its mode.

    Raises:
        ConfigError: a participant is not in the roster.
    """
    return (GroupServer if descriptor.mode is Mode.GROUPS else MaskingServer)(descriptor, roster)


@dataclass(frozen=True, slots=True)
class GroupMasks:
    """What is known of every group once the last phase is over.

    Attributes:
        opened: the masks that are left in each group's sum, by the group's number.
        lost: why there is no sum of the other groups.
    """

    opened: Mapping[int, RecoveredMasks]
    lost: Mapping[int, Rejection]


def recover_group_masks(collection: GroupServer) -> GroupMasks:
    """Recover the secrets that are needed, group by group; a group where that fails is lost, and named.

    Raises:
        SecureSumFailed: "too-few" groups can be opened: fewer than 2f + 1; "bad-dealer" if so many are spoilt for good
            that no answer which is still missing would help.
    """
    opened: dict[int, RecoveredMasks] = {}
    lost = dict(collection.lost)
    for place, group in collection.left.items():
        try:
            opened[place] = recover_masks(group)
        except SecureSumFailed as error:
            lost[place] = to_rejection(error)
    hopeless = [place for place in collection.left if place in lost and lost[place].code is AbortCode.BAD_DEALER]
    try:
        require_groups(collection.descriptor, opened, lost)
    except SecureSumFailed as error:
        if len(collection.left) - len(hopeless) < min_groups(collection.descriptor.byzantine):
            raise abort(AbortCode.BAD_DEALER, str(error), error.blamed) from None
        raise
    return GroupMasks(opened, lost)


def unmask_groups(
    collection: GroupServer, openings: GroupMasks, words_D: Callable[[bytes], Words]
) -> Iterator[tuple[int, UnmaskedSum]]:
    """Each group's number and its sum, one after another: the inputs of a rule are their means.

    Args:
        collection: the session.
        openings: from ``open_groups``.
        words_D: a survivor's masked words; asked for once each.

    Raises:
        SecureSumFailed: "bad-list": the words are not of the session's length and type.
    """
    for place, opening in openings.opened.items():
        rows = ((site, words_D(site)) for site in opening.survivors)
        yield place, unmask_sum(collection.groups[place].descriptor, opening, rows)
