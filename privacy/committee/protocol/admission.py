"""The members' control exchanges: key set-up, votes on the uploads, repair of seeds, and agreement on weights.

Every message has a length that the receiver knows, and is checked before any part of it is used.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, Protocol

from ...secagg.crypto.encoding import DIGEST_BYTES, Reader, encode_uint
from ...secagg.crypto.keys import KEY_BYTES, derive, generate_secret, load_private_key
from ...secrets import Secret
from ..mpc.channel import Channel
from ..mpc.steps import Steps
from ..roster import NUM_MEMBERS
from .encoding import LABEL
from .job import NUM_WITNESSES, CommitteeJob
from .ranges import confirm_ranges
from .report import MemberReport

CONTROL_LANE: Final = 0
MIN_YES_VOTES: Final = 3  # of two no votes one is honest, which proves that the site is faulty
_DONE: Final = b"finished"


class Disagreement(Exception):
    """A check of a control message failed. One of the members at the ``accused`` positions cheated."""

    def __init__(self, reason: str, *accused: int) -> None:
        super().__init__(reason)
        self.accused = tuple(sorted(set(accused)))


class StageLock(Protocol):
    """A member's durable record of the inputs on which it has computed a stage, or of a first stage's result."""

    def read(self) -> bytes | None:
        """Return the bound value, if any."""

    def bind(self, value: bytes) -> None:
        """Store ``value`` durably, or raise a ``FoedusError`` if another value is bound."""


@dataclass(frozen=True)
class Agreement:
    """The keys and ballots on which all honest members agree.

    Attributes:
        keys: The key of each share that this member holds. Key g is common to all members except g.
        ballots: For each position, two bytes per upload. First come its votes: 1 if it could open its box. Then comes
            the admission to which an earlier job locked it, or zeros. In a job that needs ranges, the result of
            ``confirm_ranges`` follows.
        settled: ``CommitteeJob.admission``.
    """

    keys: Mapping[int, Secret]
    ballots: Mapping[int, bytes]
    num_uploads: int
    settled: bytes = b""

    @cached_property
    def admission(self) -> bytes:
        """One byte per upload: 1 if it is admitted.

        An admission that two members are locked to is kept, because a second result on another set of the same
        uploads could reveal one of them. One of these two is honest, so the admission goes back to a vote. The server
        may name it instead, with the signatures of two such members.
        """
        count = self.num_uploads
        locked = [self.ballots[position][count : 2 * count] for position in range(NUM_MEMBERS)]
        kept = next((admission for admission in locked if any(admission) and locked.count(admission) > 1), None)
        return self.settled or kept or bytes(self.count_yes(upload) >= MIN_YES_VOTES for upload in range(count))

    @property
    def dropped(self) -> tuple[int, ...]:
        """Indices of the uploads that are not admitted."""
        return tuple(upload for upload, is_admitted in enumerate(self.admission) if not is_admitted)

    @property
    def unrecoverable(self) -> tuple[int, ...]:
        """Indices of the uploads that an earlier job admitted, but whose seeds these members do not hold together."""
        return tuple(
            upload for upload, admitted in enumerate(self.admission) if admitted and self.count_yes(upload) < 2
        )

    @property
    def confirms_ranges(self) -> bool:
        """Whether two members, and so an honest one, computed the ranges of a job that needs them."""
        return self.count_yes(2 * self.num_uploads) >= NUM_WITNESSES

    @property
    def unranged(self) -> tuple[int, ...]:
        """Indices of the uploads for which fewer than two members confirm that the site had a part in the ranges."""
        first = 2 * self.num_uploads + 1
        return tuple(upload for upload in range(self.num_uploads) if self.count_yes(first + upload) < NUM_WITNESSES)

    def count_yes(self, index: int) -> int:
        """Return the number of ballots with a 1 at this index. At an upload's, these members could open it."""
        return sum(ballot[index] for ballot in self.ballots.values())


class Admission:
    """One member's side of the control exchanges. Its methods raise ``Disagreement`` or the channel's ``Stopped``."""

    def __init__(
        self,
        job: CommitteeJob,
        position: int,
        channel: Channel,
        private_key: Secret,
        lock: StageLock,
        ranges: StageLock,
    ) -> None:
        self._job, self._position, self._channel, self._lock = job, position, channel, lock
        self._peers = [peer for peer in range(NUM_MEMBERS) if peer != position]
        self._ranged = confirm_ranges(job, ranges.read()) if job.needs_ranges else b""
        key = load_private_key(private_key)
        self._seeds = [header.open_box(job.members[position], key) for header in job.headers]

    def agree(self) -> Agreement:
        """Exchange votes and keys, then confirm that all members received the same ones."""
        agreement = self._announce()
        self._confirm(agreement)
        return agreement

    def _announce(self) -> Agreement:
        """Send the job digest and the ballot to everyone. Member g + 1 also sends key g to its other two holders."""
        job, own = self._job, self._position
        secrets = {_dealt_by(own): generate_secret()}
        locked = self._lock.read() or b""
        earlier = locked[DIGEST_BYTES:] if locked.startswith(job.inputs_digest) else bytes(len(job.headers))
        ballots = {own: bytes(seeds is not None for seeds in self._seeds) + earlier + self._ranged}
        messages = self._exchange(
            "vote",
            lambda peer: (
                job.digest + ballots[own] + (b"" if peer in secrets else secrets[_dealt_by(own)].reveal_bytes())
            ),
            lambda peer: DIGEST_BYTES + len(ballots[own]) + (0 if _dealt_by(peer) == own else KEY_BYTES),
        )
        for peer, message in messages.items():
            _require(message.take(DIGEST_BYTES) == job.digest, "members were given different jobs", peer)
            ballots[peer] = message.take(len(ballots[own]))
            _require(max(ballots[peer]) <= 1, "a vote is neither yes nor no", peer)
            if _dealt_by(peer) != own:
                secrets[_dealt_by(peer)] = Secret(message.take(KEY_BYTES))
        keys = {g: derive(job.digest, secret, "committee/key", encode_uint(g, 1)) for g, secret in secrets.items()}
        return Agreement(keys, ballots, len(job.headers), job.admission)

    def _confirm(self, agreement: Agreement) -> None:
        """Echo all ballots, and a hash of each key that the receiver also holds."""
        own, count = self._position, len(agreement.ballots[0])

        def hash_common_keys(peer: int) -> dict[int, bytes]:
            return {g: _hash_key(key) for g, key in sorted(agreement.keys.items()) if g != peer}

        echo = b"".join(agreement.ballots[voter] for voter in range(NUM_MEMBERS))
        messages = self._exchange(
            "confirmation",
            lambda peer: echo + b"".join(hash_common_keys(peer).values()),
            lambda _: len(echo) + (NUM_MEMBERS - 2) * DIGEST_BYTES,
        )
        for peer, message in messages.items():
            for voter in range(NUM_MEMBERS):
                same = message.take(count) == agreement.ballots[voter]
                _require(same, "members saw different votes", *{peer, voter} - {own})
            for g, digest in hash_common_keys(peer).items():
                dealer = (g + 1) % NUM_MEMBERS
                _require(message.take(DIGEST_BYTES) == digest, "members hold different keys", *{peer, dealer} - {own})

    def lock(self, agreement: Agreement) -> None:
        """Bind the stage to the descriptor, the uploads and their admission. Call it before ``repair``.

        Every later exchange needs a message from each member, so none is completed before all honest ones have locked.
        """
        self._lock.bind(self._job.inputs_digest + agreement.admission)

    def repair(self, agreement: Agreement) -> dict[int, Mapping[int, Secret]]:
        """Give each member who voted against an admitted upload the seeds that its box should have held.

        If the confirmed ballots have no such vote, nothing is sent.

        Returns:
            This member's seeds for each admitted upload, by the upload's index.
        """
        job, own, dropped = self._job, self._position, agreement.dropped
        held = {index: dict(seeds or {}) for index, seeds in enumerate(self._seeds) if index not in dropped}
        if all(agreement.count_yes(upload) == NUM_MEMBERS for upload in held):
            return dict(held)

        def list_owed(sender: int, receiver: int) -> list[tuple[int, int]]:
            secret = (job.members[sender], job.members[receiver])
            indices = [index for index in range(len(job.descriptor.candidates)) if index not in secret]
            uploads = [u for u in held if agreement.ballots[sender][u] and not agreement.ballots[receiver][u]]
            return [(upload, index) for upload in uploads for index in indices]

        messages = self._exchange(
            "repair",
            lambda peer: job.digest + b"".join(held[u][index].reveal_bytes() for u, index in list_owed(own, peer)),
            lambda peer: DIGEST_BYTES + KEY_BYTES * len(list_owed(peer, own)),
        )
        for peer, message in messages.items():
            _require(message.take(DIGEST_BYTES) == job.digest, "a repair message is for another job", peer)
            for upload, index in list_owed(peer, own):
                seed = Secret(message.take(KEY_BYTES))
                _require(job.headers[upload].is_committed(index, seed), "a seed contradicts its commitment", peer)
                held[upload][index] = seed
        return dict(held)

    def confirm_weights(self, own: bytes) -> Steps[None]:
        """Check that all members derived the same weights. Computing with different ones could leak secret bits."""
        self._send(lambda _: own)
        yield
        for peer, message in self._receive("weights", lambda _: len(own)).items():
            _require(message.take(len(own)) == own, "members computed different weights", peer)

    def finish(self) -> None:
        """Wait until every member has checked all blocks."""
        for peer, message in self._exchange("final", lambda _: _DONE, lambda _: len(_DONE)).items():
            _require(message.take(len(_DONE)) == _DONE, "the final message is invalid", peer)

    def _exchange(self, name: str, compose: Callable[[int], bytes], length: Callable[[int], int]) -> dict[int, Reader]:
        self._send(compose)
        return self._receive(name, length)

    def _send(self, compose: Callable[[int], bytes]) -> None:
        for peer in self._peers:
            self._channel.send(peer, CONTROL_LANE, compose(peer))

    def _receive(self, name: str, length: Callable[[int], int]) -> dict[int, Reader]:
        messages = {}
        for peer in self._peers:
            data = bytes(self._channel.receive(peer, CONTROL_LANE))
            _require(len(data) == length(peer), f"a {name} message has {len(data)} bytes, not {length(peer)}", peer)
            messages[peer] = Reader(data, f"a {name} message")
        return messages


def settle(job: CommitteeJob, locked: Mapping[int, MemberReport]) -> CommitteeJob:
    """Return the job with the first admission to which two candidates report a lock, if there is one.

    Otherwise a committee that includes only one of the two could vote differently on a malformed upload. The honest
    candidates would then be locked to two admissions, and no four of them could finish the stage.

    Args:
        locked: Each candidate's first report of a lock on the job's uploads, by index, in order of arrival.
    """
    witnesses: dict[bytes, list[tuple[int, bytes]]] = {}
    for candidate, report in locked.items():
        if report.locked and job.is_witness(candidate, report.locked, report.lock_signature):
            found = witnesses.setdefault(report.locked, [])
            found.append((candidate, report.lock_signature))
            if len(found) == NUM_WITNESSES:
                return replace(job, admission=report.locked, witnesses=tuple(found))
    return job


def _require(condition: bool, reason: str, *accused: int) -> None:
    if not condition:
        raise Disagreement(reason, *accused)


def _dealt_by(position: int) -> int:
    return (position - 1) % NUM_MEMBERS


def _hash_key(key: Secret) -> bytes:
    return hashlib.sha256(LABEL + b"key confirmation\0" + key.reveal_bytes()).digest()
