"""A site's state during one secure aggregation, and its JSON format. Store each state before sending its reply."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Any, TypeAlias

from ...secrets import Secret
from ..abort import AbortCode, Rejection
from ..crypto.prg import Words
from ..crypto.signing import Kind, SignedMessage
from ..parameters.descriptor import Mode, SessionDescriptor
from ..parameters.narrow_words import Ranges
from ..protocol.messages import encode_signed_list, read_messages
from .member import Member

ERASED = Secret(b"")


class Stage(IntEnum):
    """Last protocol step that a site has completed. The values are stored; 8-12 are reserved."""

    KEYS_SENT = 1
    SHARES_SENT = 2
    DELIVERED = 3  # the other sites' shares have arrived
    MASKED = 4
    ACKED = 5
    REVEALED = 6  # sent its shares for unmasking
    ENDED = 7  # aborted
    READY = 13  # with narrow words: has trained, and waits for the other sites
    VOTED = 14  # sent its vote on the ranges
    RANGED = 15  # knows the ranges, and has yet to mask


@dataclass(frozen=True, slots=True)
class HeldShares:
    """This site's shares of one dealer's self-mask seed and mask key."""

    owner: bytes
    seed_share: Secret
    mask_share: Secret


@dataclass(frozen=True, slots=True)
class Exposure:
    """An attempt in which this site sent its masked update, with its members and unmasking threshold.

    A stored record may have a threshold of 0. The site must then not help to unmask any other attempt.
    """

    members: tuple[bytes, ...]
    threshold: int


@dataclass(frozen=True, slots=True)
class CachedReply:
    """A reply with the SHA-256 of its request, so that a repeated request gets identical bytes."""

    request: bytes
    reply: bytes = field(repr=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteState:
    """Immutable state of one session at one site.

    Attributes:
        site: this site's id.
        public_keys: the Ed25519 keys of the participants, in their order.
        roster_version: the version of the roster that lists these keys.
        base_digest: SHA-256 of the model that this site's update starts from.
        seal_key, mask_key: X25519 private keys for share encryption and pairwise masks. Erased secrets are empty.
        seed: the self-mask seed.
        rounding: the seed for stochastic rounding and noise.
        keys: all sites' Keys messages (U1), once known.
        dealers: the sites that dealt shares (U2).
        held: the shares this site holds, its own among them, sorted by owner.
        ready: this site's Ready message, in a session with narrow words.
        exponents: the ranges that this site's update needs, until it has voted.
        ranges: the ranges that the server has announced.
        masked_digest: SHA-256 of the masked vector.
        masked: this site's Masked message.
        survivors: the sites in the sum (U3).
        view: the digest of the only view of U1, U2 and U3 for which this site reveals shares.
        answers: the replies sent so far.
        earlier: earlier attempts at this round in which the update was sent.
        refusal: the reason for the abort, if there was one.
    """

    stage: Stage
    descriptor: SessionDescriptor
    site: bytes
    public_keys: tuple[bytes, ...]
    roster_version: int
    base_digest: bytes
    seal_key: Secret = field(default_factory=lambda: ERASED)
    mask_key: Secret = field(default_factory=lambda: ERASED)
    seed: Secret = field(default_factory=lambda: ERASED)
    rounding: Secret = field(default_factory=lambda: ERASED)
    keys: tuple[SignedMessage, ...] = ()
    dealers: tuple[bytes, ...] = ()
    held: tuple[HeldShares, ...] = ()
    ready: bytes = b""
    exponents: Ranges = field(default=(), repr=False)
    ranges: Ranges = ()
    masked_digest: bytes = b""
    masked: SignedMessage | None = None
    survivors: tuple[bytes, ...] = ()
    view: bytes = b""
    answers: tuple[CachedReply, ...] = ()
    earlier: tuple[Exposure, ...] = ()
    refusal: Rejection | None = None

    @property
    def keys_by_site(self) -> Mapping[bytes, bytes]:
        """Ed25519 key of each participant."""
        return dict(zip(self.descriptor.participants, self.public_keys, strict=True))

    @property
    def members(self) -> tuple[bytes, ...]:
        """U1: the sites that sent keys."""
        return tuple(message.sender for message in self.keys)

    @property
    def threshold(self) -> int:
        """Shamir threshold t, computed over U1."""
        return self.descriptor.share_threshold(len(self.keys))

    @property
    def exposures(self) -> tuple[Exposure, ...]:
        """Attempts at this round that the server could still unmask, including this one."""
        if self.masked is None:
            return self.earlier
        return (*self.earlier, Exposure(self.members, self.threshold))

    @property
    def summed(self) -> frozenset[bytes]:
        """Sites in the only sum that can be unmasked, once this site has seen a quorum and revealed its shares.

        Empty before that, when others may have acknowledged a different sum.
        """
        return frozenset(self.survivors if self.stage is Stage.REVEALED else ())

    @property
    def sent(self) -> bool:
        """Whether this site has sent its masked update in this attempt."""
        return self.masked is not None or self.stage in (Stage.ACKED, Stage.REVEALED)

    def find_reply(self, message: bytes) -> CachedReply | None:
        """Return the cached reply to this exact message, if there is one."""
        digest = hashlib.sha256(message).digest()
        return next((answer for answer in self.answers if answer.request == digest), None)

    def to_aborted(self, refusal: Rejection) -> SiteState:
        """Return the aborted state, without secrets or replies. It keeps the data needed to check a retry."""
        erased = replace(self.without_secrets(), held=(), answers=(), dealers=(), survivors=(), view=b"")
        return replace(erased, stage=Stage.ENDED, refusal=refusal)

    def to_tombstone(self) -> SiteState:
        """Return the record to keep after the round: enough to recognise it and to check later attempts."""
        return replace(
            self.without_secrets(),
            keys=(),
            dealers=(),
            held=(),
            masked=None,
            survivors=(),
            view=b"",
            answers=(),
            earlier=self.exposures,
        )

    def without_secrets(self) -> SiteState:
        """Erase this site's own secrets, keeping the shares that it holds."""
        return replace(self, seal_key=ERASED, mask_key=ERASED, seed=ERASED, rounding=ERASED, exponents=())


@dataclass(frozen=True, slots=True, eq=False)
class Step:
    """Result of one transition of the client state machine.

    Attributes:
        state: the new state, to be stored before anything is sent.
        reply: the message to send, if any.
        words: the payload to upload with a Masked message.
        refusal: the reason why the session was aborted or the message ignored.
    """

    state: SiteState
    reply: bytes | None = field(default=None, repr=False)
    words: Words | None = field(default=None, repr=False)
    refusal: Rejection | None = None


# Maps a message kind to the stage in which it is expected and to its handler.
Handlers: TypeAlias = dict[Kind, tuple[Stage, Callable[[SiteState, bytes, Member], tuple[SiteState, bytes]]]]


def record_reply(state: SiteState, message: bytes, reply: bytes) -> Step:
    """Cache the reply to a message in the state, and return the resulting step."""
    answer = CachedReply(hashlib.sha256(message).digest(), reply)
    return Step(replace(state, answers=(*state.answers, answer)), reply or None)


def serialise_state(state: SiteState) -> Secret:
    """Serialise the state. The result contains secrets, so store it where only this site can read it."""
    return Secret(json.dumps(_state_to_json(state)))


def deserialise_state(secret: Secret) -> SiteState:
    """Restore a state written by ``serialise_state``.

    A session of another mode than masks is read as over. It keeps its exposures, and whether it was unmasked.
    """
    table = json.loads(secret.reveal())
    descriptor = SessionDescriptor.from_bytes(bytes.fromhex(table["descriptor"]))
    if descriptor.mode is not Mode.MASKS:
        stage = Stage.REVEALED if table["stage"] == Stage.REVEALED else Stage.ENDED
        reason = f"the protection {descriptor.mode.name.lower()!r} has been removed"
        table |= {"stage": stage, "answers": [], "refusal": [AbortCode.POLICY, reason, []]}
    return _state_from_json(table, descriptor)


def _state_to_json(state: SiteState) -> dict[str, Any]:
    refusal = state.refusal
    return {
        "stage": state.stage,
        "descriptor": state.descriptor.to_bytes().hex(),
        "site": state.site.hex(),
        "public_keys": [key.hex() for key in state.public_keys],
        "roster_version": state.roster_version,
        "base_digest": state.base_digest.hex(),
        "secrets": [
            secret.reveal_bytes().hex() for secret in (state.seal_key, state.mask_key, state.seed, state.rounding)
        ],
        "keys": encode_signed_list(state.keys).hex(),
        "dealers": [site.hex() for site in state.dealers],
        "held": [
            [item.owner.hex(), item.seed_share.reveal_bytes().hex(), item.mask_share.reveal_bytes().hex()]
            for item in state.held
        ],
        "ready": state.ready.hex(),
        "exponents": state.exponents,
        "ranges": state.ranges,
        "masked_digest": state.masked_digest.hex(),
        "masked": state.masked.to_bytes().hex() if state.masked else None,
        "survivors": [site.hex() for site in state.survivors],
        "view": state.view.hex(),
        "answers": [[answer.request.hex(), answer.reply.hex()] for answer in state.answers],
        "earlier": [[[site.hex() for site in item.members], item.threshold] for item in state.earlier],
        "refusal": [refusal.code, refusal.reason, [site.hex() for site in refusal.blamed]] if refusal else None,
    }


def _state_from_json(table: dict[str, Any], descriptor: SessionDescriptor) -> SiteState:
    seal_key, mask_key, seed, rounding = (Secret(bytes.fromhex(text)) for text in table["secrets"])
    base = table.get("base_digest")  # if absent, the update starts from the session's model
    return SiteState(
        stage=Stage(table["stage"]),
        descriptor=descriptor,
        site=bytes.fromhex(table["site"]),
        public_keys=_parse_ids(table["public_keys"]),
        roster_version=table["roster_version"],
        base_digest=bytes.fromhex(base) if base else descriptor.model_digest,
        seal_key=seal_key,
        mask_key=mask_key,
        seed=seed,
        rounding=rounding,
        keys=_parse_messages(table["keys"]),
        dealers=_parse_ids(table["dealers"]),
        held=tuple(
            HeldShares(bytes.fromhex(owner), Secret(bytes.fromhex(seed_share)), Secret(bytes.fromhex(mask_share)))
            for owner, seed_share, mask_share in table["held"]
        ),
        ready=bytes.fromhex(table.get("ready", "")),
        exponents=tuple(table.get("exponents", ())),
        ranges=tuple(table.get("ranges", ())),
        masked_digest=bytes.fromhex(table["masked_digest"]),
        masked=SignedMessage.from_bytes(bytes.fromhex(table["masked"])) if table["masked"] else None,
        survivors=_parse_ids(table["survivors"]),
        view=bytes.fromhex(table["view"]),
        answers=tuple(CachedReply(bytes.fromhex(request), bytes.fromhex(reply)) for request, reply in table["answers"]),
        earlier=tuple(Exposure(_parse_ids(members), threshold) for members, threshold in table["earlier"]),
        refusal=_parse_rejection(table["refusal"]),
    )


def _parse_messages(text: str) -> tuple[SignedMessage, ...]:
    return read_messages(bytes.fromhex(text), "stored messages")


def _parse_ids(texts: list[str]) -> tuple[bytes, ...]:
    return tuple(bytes.fromhex(text) for text in texts)


def _parse_rejection(stored: list[Any] | None) -> Rejection | None:
    return Rejection(AbortCode(stored[0]), stored[1], _parse_ids(stored[2])) if stored else None
