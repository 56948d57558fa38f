"""A secure sum played through on this machine, with sites that are not there, to see what this one would say.

What leaves the site in a secure sum, in words for those who decide whether it may.

The files of a secure sum that is only played through: what is sealed lies once, where its dealer has put it.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from io import BytesIO
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO, TypeAlias

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...core.files import read_exactly
from ...errors import PolicyRefused
from ...plan import Plan
from ...privacy.secagg.abort import Rejection, abort
from ...privacy.secagg.client.join import join
from ...privacy.secagg.client.masking import mask
from ...privacy.secagg.client.member import LocalContext, Member
from ...privacy.secagg.client.policy import SumPolicy
from ...privacy.secagg.client.share_files import DEAL, get_attachment_name
from ...privacy.secagg.client.share_update import share_update
from ...privacy.secagg.client.sketching import share_sketch
from ...privacy.secagg.client.state import SiteState, Stage, Step
from ...privacy.secagg.client.state_machine import receive
from ...privacy.secagg.crypto.keys import generate_secret
from ...privacy.secagg.crypto.prg import Words
from ...privacy.secagg.crypto.roster import Roster, create_roster
from ...privacy.secagg.crypto.signing import Kind, SignedMessage
from ...privacy.secagg.parameters.descriptor import Mode, Noise, SessionDescriptor
from ...privacy.secagg.parameters.groups import find_group_session
from ...privacy.secagg.planning.session import build_session
from ...privacy.secagg.protocol.share_messages import SumDigest, detach_shares, share_offset
from ...privacy.secagg.server.share_files import DealInfo, read_deal
from ...privacy.secagg.server.share_phases import SharingServer
from ...privacy.secagg.server.state_machine import MaskingServer, encode_offer
from ...privacy.sharing.sums import make_column_reader
from ..secagg.files import SecAggFiles


def describe_message(kind: Kind, session: SessionDescriptor) -> str:
    """What a message of this site holds, in one sentence.

    Args:
        kind: a kind that sites send, but a complaint.
        session: the one that it is of; where sums are over groups, that of the site's group.
    """
    shares = session.mode is Mode.SHARES
    dealt, of_all = ("update", "updates") if shares else ("sketch", "sketches")
    chosen = "selected" if session.mode in (Mode.SKETCH, Mode.SHARES) else "in the sum"
    proof = ", and shares of a proof that what this site has dealt is short, sealed for each other site"
    groups = f"for each group of {session.group_size} or more a share of the sum"
    summed = groups if session.in_groups else "a share of the sum"
    unmasks = "shares of the masks of the others: of each, what takes its mask off the sum, and nothing else"
    return {
        Kind.KEYS: "two public keys of this session, and a commitment to this site's own mask",
        Kind.SHARES: "shares of this site's two secrets, sealed for each other site; the server cannot read them",
        Kind.MASKED: f"the digest of the {'sealed shares' if shares else 'masked words'}; they travel beside it",
        Kind.DEAL: f"shares of this site's {dealt}, sealed for each other site; the server cannot read them",
        Kind.AGREE: "the digest of who has dealt what" + proof * session.strict,
        Kind.CONFIRM: "the digest of who has proved what",
        Kind.PRODUCTS: f"shares of the products of every two sites' {of_all}, which together give the lengths and "
        "distances that the rule decides by, and of what tells whether the sites have dealt as they must",
        Kind.ACK: f"the digest of who is {chosen}"
        + ", which fixes the groups" * session.in_groups
        + ", so that no two sums can be opened",
        Kind.UNMASK: unmasks,
        Kind.SUM: f"{summed} of the selected {of_all}" + f", and {unmasks}" * (not shares),
    }[kind]


def describe_payload(session: SessionDescriptor) -> str:
    """What is in the file that travels beside the messages, in one sentence."""
    noise = "" if session.noise is Noise.NONE else f" and {session.noise.name.lower().replace('_', '-')} noise"
    what = "counters" if session.whole else "update"
    if session.fixed_point is not None:
        what += ", its weight" * session.weighted + ", its floating buffers" * bool(session.num_buffers)
        what += " and whether it hit a limit"
    if session.mode is Mode.SHARES:
        return f"this site's {what}, in shares sealed for each other site; the server cannot read them"
    return f"this site's {what}{noise}, masked: random numbers to whoever has not the masks of all the others"


@dataclass(frozen=True, slots=True)
class DryRunSiteFiles:
    """Those of one of the sites.

    Attributes:
        own: what it has written.
        sealed: of all sites, the boxes that have been dealt: in which file, from which byte on, and how long.
    """

    own: SecAggFiles
    sealed: Mapping[str, tuple[Path, int, int]]

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """A file of its own."""
        return self.own.create(sid, name)

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """A file of its own, or a box, which is read into memory."""
        if name not in self.sealed:
            return self.own.open(sid, name)
        path, offset, num_bytes = self.sealed[name]
        box = bytearray(num_bytes)
        read_exactly(path, offset, memoryview(box))
        return BytesIO(box)

    def has(self, sid: bytes, name: str) -> bool:
        """Whether it has written such a file."""
        return self.own.has(sid, name)


@dataclass(frozen=True, slots=True)
class DryRunFiles:
    """Those of all of them, under one folder."""

    root: Path
    sealed: dict[str, tuple[Path, int, int]] = field(default_factory=dict)

    def for_site(self, site: bytes) -> DryRunSiteFiles:
        """One site's."""
        return DryRunSiteFiles(SecAggFiles(self.root / site.hex()), self.sealed)

    def publish_deal(self, site: bytes, collection: SharingServer) -> DealInfo:
        """What a site has dealt, whose boxes can be opened from now on."""
        path = self.for_site(site).own.path(collection.descriptor.sid, DEAL)
        with path.open("rb") as file:
            seen = read_deal(file)
        for place, box in enumerate(seen.boxes[holder] for holder in sorted(seen.boxes)):
            offset = share_offset(len(collection.survivors), collection.dealing.num_elements(site), place)
            self.sealed[box.sha256.hex()] = path, offset, box.num_bytes
        return seen


Update: TypeAlias = npt.NDArray[Any]  # float32, or int64 where whole numbers are summed

FEDERATION = "preview"
RUN = "preview"


@dataclass(frozen=True, slots=True, eq=False)
class DryRun:
    """What left this site.

    Attributes:
        session: in which; where sums are over groups, that of this site's group.
        words: the masked update, or the update in sealed shares (bytes).
        masked: the message that names the words.
        messages: each message with its name, bytes and what it holds.
    """

    session: SessionDescriptor
    words: Words
    masked: bytes
    messages: tuple[dict[str, Any], ...]


def dry_run_plan(
    update_D: npt.NDArray[np.float32],
    weight: int | None,
    plan: Plan,
    policy: SumPolicy,
    scratch: Path,
    num_buffers: int = 0,
) -> DryRun:
    """Take part in a sum of as few sites as the plan begins with, all with keys made for this.

    The session is the one that a server would offer them. What is too long for messages lies under ``scratch`` until
    this ends. The last ``num_buffers`` values of ``update_D`` are floating buffers.

    Raises:
        ConfigError: there can be no such session.
        PolicyRefused: the policy does not allow it.
        InvalidUpdate: the update cannot be used.
    """
    digest = hashlib.sha256(plan.model_dump_json().encode()).digest()

    def describe(roster: Roster) -> SessionDescriptor:
        return build_session(
            plan,
            quorum=plan.cohort.quorum or plan.cohort.sites_needed,
            run=RUN,
            round=1,
            attempt=1,
            roster=roster,
            participants=tuple(roster.by_id),
            num_coordinates=len(update_D) - num_buffers,
            num_buffers=num_buffers,
            layout_digest=digest,
            model_digest=digest,
            config_digest=digest,
        )

    with TemporaryDirectory(dir=scratch) as folder:
        return dry_run_session(update_D, weight, policy, plan.cohort.sites_needed, describe, DryRunFiles(Path(folder)))


def dry_run_session(
    update_D: Update,
    weight: int | None,
    policy: SumPolicy,
    num_sites: int,
    describe: Callable[[Roster], SessionDescriptor],
    files: DryRunFiles | None = None,
) -> DryRun:
    """Take part in a sum with so many sites; the others send zeros, and a rule that selects would select everybody.

    Args:
        update_D: this site's update, or its counters.
        weight: in the sum; None where it is not weighted.
        policy: of every site.
        num_sites: this one included.
        describe: the session among the sites of a roster.
        files: where what is too long for messages lies; None where nothing is.

    Raises:
        ConfigError, PolicyRefused, InvalidUpdate: as ``rehearse``.
    """
    operator, keys = Ed25519PrivateKey.generate(), [Ed25519PrivateKey.generate() for _ in range(num_sites)]
    roster = create_roster(operator, FEDERATION, 1, tuple(key.public_key().public_bytes_raw() for key in keys))
    people = [Member(key, FEDERATION, operator.public_key().public_bytes_raw(), policy) for key in keys]
    whole, me = describe(roster), people[0].site
    session = find_group_session(whole, me) if whole.mode is Mode.GROUPS else whole
    members = {
        member.site: replace(member, files=files.for_site(member.site)) if files else member
        for member in people
        if member.site in session.participants
    }
    cast = _Cast(_collection(session, roster), members, me, files)
    cast.join(encode_offer(whole, roster), whole)
    while not cast.collection.revealing:
        cast.answer()
        cast.send_updates(update_D, weight)
    assert cast.words is not None  # noqa: S101  (a sum is not revealed before its updates have left)
    return DryRun(session, cast.words, cast.masked, tuple(_shown(message, session) for message in cast.said))


@dataclass(slots=True)
class _Cast:
    """All sites of a sum, with an honest server between them.

    Attributes:
        collection: the server's half.
        members: this site first.
        me: its id.
        files: of all of them.
        said: every message that this site has sent.
        masked, words: the one that names what left beside it, and that.
    """

    collection: MaskingServer | SharingServer
    members: Mapping[bytes, Member]
    me: bytes
    files: DryRunFiles | None = None
    said: list[bytes] = field(default_factory=list)
    masked: bytes = b""
    words: Words | None = None
    _states: dict[bytes, SiteState] = field(default_factory=dict)

    def join(self, offer: bytes, whole: SessionDescriptor) -> None:
        """Everybody answers the offer."""
        local = LocalContext(
            num_coordinates=whole.num_coordinates,
            num_buffers=whole.num_buffers,
            layout_digest=whole.layout_digest,
            model_digest=whole.model_digest,
            config_digest=whole.config_digest,
        )
        for site, member in self.members.items():
            self._take(site, join(offer, member, local))

    def answer(self) -> None:
        """Everybody answers what the server sends at the end of a phase."""
        for site, message in self.collection.close().items():
            self._take(site, receive(self._states[site], message, self.members[site]))

    def send_updates(self, update_D: Update, weight: int | None) -> None:
        """This site's update leaves, masked or in shares, or its sketch, if it is time; the others' are zero."""
        for site, member in self.members.items():
            mine = site == self.me
            step = _leaving(
                self._states[site],
                update_D if mine else np.zeros_like(update_D),
                member,
                weight if mine else weight and 1,
            )
            if step is not None:
                self._take(site, step)

    def _take(self, site: bytes, step: Step | Rejection) -> None:
        if isinstance(step, Rejection):
            raise _forbidden(step)
        if step.refusal is not None:
            raise _forbidden(step.refusal)
        self._states[site] = step.state
        if step.reply is None:
            return
        name = get_attachment_name(step.state, step.reply)
        if name:
            self._pass_on_file(step.reply, name)
        else:
            self._pass_on(step.reply, step.words)
        if site == self.me:
            self.said.append(step.reply)
            if step.words is not None:
                self.masked, self.words = step.reply, step.words
            elif name == DEAL and self.files is not None:
                path = self.files.for_site(site).own.path(step.state.descriptor.sid, name)
                self.masked, self.words = step.reply, np.memmap(path, np.uint8, "r")  # after it is gone from the folder

    def _pass_on_file(self, reply: bytes, name: str) -> None:
        """To the server, what has come as a file; nobody opens the sums."""
        signed, collection = SignedMessage.from_bytes(reply), self.collection
        assert isinstance(collection, SharingServer)  # noqa: S101  (nothing else goes with a file)
        assert self.files is not None  # noqa: S101  (it was written there)
        if name == DEAL:
            seen = self.files.publish_deal(signed.sender, collection)
            refusal = collection.receive(seen.signed, boxes=seen.boxes)
        else:
            named = SumDigest.from_bytes(signed.body)
            none = make_column_reader(np.zeros(0, np.uint64))
            refusal = collection.receive(reply, words_digest=named.sha256, num_bytes=collection.sum_bytes, sums=none)
        if refusal is not None:
            raise abort(refusal.code, refusal.reason, refusal.blamed)

    def _pass_on(self, reply: bytes, words: Words | None) -> None:
        """To the server, as it takes it: of an update in shares these, of a masked one the message that names it."""
        if words is None:
            refusal = self.collection.receive(reply)
        elif self.collection.descriptor.mode is Mode.SHARES:
            refusal = self.collection.receive(words.tobytes())
        else:
            digest = hashlib.sha256(words.data).digest()
            refusal = self.collection.receive(reply, words_digest=digest, num_bytes=words.nbytes)
        if refusal is not None:
            raise abort(refusal.code, refusal.reason, refusal.blamed)


def _forbidden(refusal: Rejection) -> PolicyRefused:
    return PolicyRefused(f"{refusal.code}: {refusal.reason}")


def _collection(session: SessionDescriptor, roster: Roster) -> MaskingServer | SharingServer:
    if session.mode in (Mode.SKETCH, Mode.SHARES):
        return SharingServer(session, roster, generate_secret(), lambda judged: judged.sites)
    return MaskingServer(session, roster)


def _leaving(state: SiteState, update_D: Update, member: Member, weight: int | None) -> Step | None:
    match state.descriptor.mode, state.stage:
        case Mode.SHARES, Stage.SETTLED:
            return share_update(state, update_D, member)
        case Mode.SKETCH, Stage.SETTLED:
            return share_sketch(state, update_D, member)
        case _, Stage.DELIVERED:
            return mask(state, update_D, member, weight=weight)
        case _:
            return None


def _shown(message: bytes, session: SessionDescriptor) -> dict[str, Any]:
    kind = detach_shares(message)[0].kind
    holds = describe_message(kind, session)
    return {"message": kind.label, "holds": holds, "num_bytes": len(message), "hex": message.hex()}
