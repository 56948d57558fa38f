"""What a site keeps of one session: a value to store before the answer that goes with it leaves.

A site's state as bytes, to be kept over a restart.
"""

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
from ..protocol.messages import encode_signed_list, read_messages
from .member import Member

ERASED = Secret(b"")


class Stage(IntEnum):
    """What a site has last done."""

    KEYS_SENT = 1
    SHARES_SENT = 2
    DELIVERED = 3
    MASKED = 4
    ACKED = 5
    REVEALED = 6
    ENDED = 7
    SETTLED = 8  # it is settled who deals; the sketch is to be made, or the update to be shared
    DEALT = 9
    AGREED = 10
    CONFIRMED = 11
    ANSWERED = 12


_DEALT = (Stage.DEALT, Stage.AGREED, Stage.CONFIRMED, Stage.ANSWERED)


@dataclass(frozen=True, slots=True)
class HeldShares:
    """The shares of one dealer that this site holds."""

    owner: bytes
    seed_share: Secret
    mask_share: Secret


@dataclass(frozen=True, slots=True)
class Exposure:
    """An attempt in which this site has sent its update, masked or shared: who took part, and how many open it.

    0 open it where this site has said that it may be opened, and must open nothing else.
    """

    members: tuple[bytes, ...]
    threshold: int


@dataclass(frozen=True, slots=True)
class CachedReply:
    """What was answered to a message, so that the same message gets the same bytes again."""

    request: bytes
    reply: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class SharingState:
    """What a site keeps of computing on shares.

    Attributes:
        update_digest: SHA-256 of its own update in whole numbers, so that no other one is shared.
        vector: its own sketch, or its update in whole numbers, as long as that is to be proved short.
        draw: seed of the shares of its update, from which they can be dealt again.
        deal: what it has dealt last, as sent; without the boxes where they can be made again.
        own, own_proof: its own box and proof.
        deals, proofs: everybody's, once they are agreed on.
        agreement: the digest of the deals agreed on.
        challenge: the digest of all that is agreed on: of the deals, or the proofs that came after them.
        shares: by dealer, its share of the dealer's vector; until it is known which are summed.
        selected: whose vectors are summed.
        summed: its share of their sum.
    """

    update_digest: Secret = field(default_factory=lambda: ERASED)
    vector: Secret = field(default_factory=lambda: ERASED)
    draw: Secret = field(default_factory=lambda: ERASED)
    deal: bytes = field(default=b"", repr=False)
    own: Secret = field(default_factory=lambda: ERASED)
    own_proof: Secret = field(default_factory=lambda: ERASED)
    deals: tuple[SignedMessage, ...] = ()
    proofs: tuple[SignedMessage, ...] = ()
    agreement: bytes = b""
    challenge: bytes = b""
    shares: tuple[tuple[bytes, Secret], ...] = ()
    selected: tuple[bytes, ...] = ()
    summed: Secret = field(default_factory=lambda: ERASED)


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteState:
    """One session at one site.

    Attributes:
        stage: what was last done.
        descriptor: the session.
        site: this site's id.
        public_keys: the Ed25519 keys of the participants, in their order.
        roster_version: of the roster they come from.
        base_digest: SHA-256 of the model that this site's update starts from.
        seal_key, mask_key: X25519 private keys. Secrets are empty once erased.
        seed: of this site's own mask.
        rounding: seed of the random rounding, and of the noise.
        keys: everybody's Keys messages (U1), once known.
        dealers: who has dealt shares (U2).
        held: the shares this site holds, its own among them, sorted by owner.
        masked_digest: SHA-256 of the masked words.
        masked: this site's Masked message.
        survivors: whose masked updates are in the sum (U3); with sketches and shares, once given, those selected.
        view: the digest acknowledged: the one view of U1, U2 and U3 that this site gives shares for.
        answers: what was answered to which message.
        asked: the ids of all that were offered the session; where sums are over groups, of all groups.
        earlier: attempts at the same round in which the update was sent; this one among them if it was shared.
        sharing: what a session of sketches or shares needs beside.
        refusal: why the session has ended, if it has.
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
    masked_digest: bytes = b""
    masked: SignedMessage | None = None
    survivors: tuple[bytes, ...] = ()
    view: bytes = b""
    answers: tuple[CachedReply, ...] = ()
    asked: tuple[bytes, ...] = ()
    earlier: tuple[Exposure, ...] = ()
    sharing: SharingState | None = None
    refusal: Rejection | None = None

    @property
    def keys_by_site(self) -> Mapping[bytes, bytes]:
        """The Ed25519 key of each participant."""
        return dict(zip(self.descriptor.participants, self.public_keys, strict=True))

    @property
    def members(self) -> tuple[bytes, ...]:
        """U1: the sites that sent keys."""
        return tuple(message.sender for message in self.keys)

    @property
    def threshold(self) -> int:
        """t, over U1."""
        return self.descriptor.share_threshold(len(self.keys))

    @property
    def exposures(self) -> tuple[Exposure, ...]:
        """The attempts at this round that a server might still open, this one included."""
        if self.masked is None:
            return self.earlier
        return (*self.earlier, Exposure(self.members, self.threshold))

    @property
    def summed(self) -> frozenset[bytes]:
        """The sites in the one sum that can be opened: this site has seen that enough have acknowledged it, and so has
        given its shares. None before, since others may have acknowledged another one; none also where those selected
        are summed in groups."""
        session = self.descriptor
        if self.stage is not Stage.REVEALED or (session.mode is Mode.SHARES and session.group_size):
            return frozenset()
        return frozenset(self.survivors)

    @property
    def sent(self) -> bool:
        """Whether this site's update has left in this attempt, masked or shared."""
        shared = self.descriptor.mode is Mode.SHARES and self.stage in _DEALT
        return self.masked is not None or shared or self.stage in (Stage.ACKED, Stage.REVEALED)

    def find_reply(self, message: bytes) -> CachedReply | None:
        """What was answered to this very message, if it was."""
        digest = hashlib.sha256(message).digest()
        return next((answer for answer in self.answers if answer.request == digest), None)

    def to_aborted(self, refusal: Rejection) -> SiteState:
        """The same, over: no secret and no answer is left, only what a later attempt must know."""
        gone = replace(self.without_secrets(), held=(), answers=(), dealers=(), survivors=(), view=b"", sharing=None)
        return replace(gone, stage=Stage.ENDED, refusal=refusal)

    def to_tombstone(self) -> SiteState:
        """What is worth keeping once the round is over: that it was, and what a later attempt must be held against."""
        return replace(
            self.without_secrets(),
            keys=(),
            dealers=(),
            held=(),
            masked=None,
            survivors=(),
            view=b"",
            answers=(),
            sharing=None,
            earlier=self.exposures,
        )

    def without_secrets(self) -> SiteState:
        """The same without this site's own secrets; the shares it holds stay."""
        return replace(self, seal_key=ERASED, mask_key=ERASED, seed=ERASED, rounding=ERASED)


@dataclass(frozen=True, slots=True, eq=False)
class Step:
    """What came of a message.

    Attributes:
        state: to be stored before anything leaves.
        reply: to be sent; None where nothing is.
        words: the masked update that goes with a Masked message.
        refusal: why the session has ended, or this message was ignored.
    """

    state: SiteState
    reply: bytes | None = field(default=None, repr=False)
    words: Words | None = field(default=None, repr=False)
    refusal: Rejection | None = None


# By kind of message: after which stage it is expected, and how it is answered.
Handlers: TypeAlias = dict[Kind, tuple[Stage, Callable[[SiteState, bytes, Member], tuple[SiteState, bytes]]]]


def record_reply(state: SiteState, message: bytes, reply: bytes) -> Step:
    """The step that answers a message, and remembers the answer."""
    answer = CachedReply(hashlib.sha256(message).digest(), reply)
    return Step(replace(state, answers=(*state.answers, answer)), reply or None)


def serialise_state(state: SiteState) -> Secret:
    """All of it as bytes, which hold secrets: store them where only this site can read."""
    return Secret(json.dumps(_table(state)))


def deserialise_state(secret: Secret) -> SiteState:
    """The state of which ``stored`` gave the bytes."""
    return _state(json.loads(secret.reveal()))


def _table(state: SiteState) -> dict[str, Any]:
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
        "masked_digest": state.masked_digest.hex(),
        "masked": state.masked.to_bytes().hex() if state.masked else None,
        "survivors": [site.hex() for site in state.survivors],
        "view": state.view.hex(),
        "answers": [[answer.request.hex(), answer.reply.hex()] for answer in state.answers],
        "asked": [site.hex() for site in state.asked],
        "earlier": [[[site.hex() for site in item.members], item.threshold] for item in state.earlier],
        "sharing": _sharing_table(state.sharing) if state.sharing else None,
        "refusal": [refusal.code, refusal.reason, [site.hex() for site in refusal.blamed]] if refusal else None,
    }


def _state(table: dict[str, Any]) -> SiteState:
    seal_key, mask_key, seed, rounding = (Secret(bytes.fromhex(text)) for text in table["secrets"])
    descriptor = SessionDescriptor.from_bytes(bytes.fromhex(table["descriptor"]))
    base = table.get("base_digest")  # older states are all of updates that start from the session's model
    return SiteState(
        stage=Stage(table["stage"]),
        descriptor=descriptor,
        site=bytes.fromhex(table["site"]),
        public_keys=_ids(table["public_keys"]),
        roster_version=table["roster_version"],
        base_digest=bytes.fromhex(base) if base else descriptor.model_digest,
        seal_key=seal_key,
        mask_key=mask_key,
        seed=seed,
        rounding=rounding,
        keys=_messages(table["keys"]),
        dealers=_ids(table["dealers"]),
        held=tuple(
            HeldShares(bytes.fromhex(owner), Secret(bytes.fromhex(seed_share)), Secret(bytes.fromhex(mask_share)))
            for owner, seed_share, mask_share in table["held"]
        ),
        masked_digest=bytes.fromhex(table["masked_digest"]),
        masked=SignedMessage.from_bytes(bytes.fromhex(table["masked"])) if table["masked"] else None,
        survivors=_ids(table["survivors"]),
        view=bytes.fromhex(table["view"]),
        answers=tuple(CachedReply(bytes.fromhex(request), bytes.fromhex(reply)) for request, reply in table["answers"]),
        asked=_ids(table["asked"]),
        earlier=tuple(Exposure(_ids(members), threshold) for members, threshold in table["earlier"]),
        sharing=_sharing(table["sharing"]) if table["sharing"] else None,
        refusal=_refusal(table["refusal"]),
    )


def _sharing_table(sharing: SharingState) -> dict[str, Any]:
    return {
        "update_digest": sharing.update_digest.reveal_bytes().hex(),
        "vector": sharing.vector.reveal_bytes().hex(),
        "draw": sharing.draw.reveal_bytes().hex(),
        "deal": sharing.deal.hex(),
        "own": sharing.own.reveal_bytes().hex(),
        "own_proof": sharing.own_proof.reveal_bytes().hex(),
        "deals": encode_signed_list(sharing.deals).hex(),
        "proofs": encode_signed_list(sharing.proofs).hex(),
        "agreement": sharing.agreement.hex(),
        "challenge": sharing.challenge.hex(),
        "shares": [[dealer.hex(), share.reveal_bytes().hex()] for dealer, share in sharing.shares],
        "selected": [site.hex() for site in sharing.selected],
        "summed": sharing.summed.reveal_bytes().hex(),
    }


def _sharing(table: dict[str, Any]) -> SharingState:
    return SharingState(
        update_digest=Secret(bytes.fromhex(table["update_digest"])),
        vector=Secret(bytes.fromhex(table["vector"])),
        draw=Secret(bytes.fromhex(table["draw"])),
        deal=bytes.fromhex(table["deal"]),
        own=Secret(bytes.fromhex(table["own"])),
        own_proof=Secret(bytes.fromhex(table["own_proof"])),
        deals=_messages(table["deals"]),
        proofs=_messages(table["proofs"]),
        agreement=bytes.fromhex(table["agreement"]),
        challenge=bytes.fromhex(table["challenge"]),
        shares=tuple((bytes.fromhex(dealer), Secret(bytes.fromhex(share))) for dealer, share in table["shares"]),
        selected=_ids(table["selected"]),
        summed=Secret(bytes.fromhex(table["summed"])),
    )


def _messages(text: str) -> tuple[SignedMessage, ...]:
    return read_messages(bytes.fromhex(text), "stored messages")


def _ids(texts: list[str]) -> tuple[bytes, ...]:
    return tuple(bytes.fromhex(text) for text in texts)


def _refusal(stored: list[Any] | None) -> Rejection | None:
    return Rejection(AbortCode(stored[0]), stored[1], _ids(stored[2])) if stored else None
