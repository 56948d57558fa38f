"""Run secure aggregation locally against simulated sites, to show an administrator what this site would send.

``update_D`` has D values, ``words`` is its masked form, and ``sid`` is a session ID. In the modes ``SHARES`` and
``SKETCH``, each site (as a dealer) secret-shares its update or a random projection of it. Its deal consists of one
encrypted share for each other site (``boxes``).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....core import extensions
from ....errors import PolicyRefused
from ....plan import Plan
from ....privacy.secagg.abort import Rejection, abort
from ....privacy.secagg.client.join import join
from ....privacy.secagg.client.masking import mask
from ....privacy.secagg.client.member import LocalContext, Member
from ....privacy.secagg.client.policy import SumPolicy
from ....privacy.secagg.client.state import SiteState, Stage, Step
from ....privacy.secagg.client.state_machine import receive
from ....privacy.secagg.crypto.keys import generate_secret
from ....privacy.secagg.crypto.prg import Words
from ....privacy.secagg.crypto.roster import Roster, create_roster
from ....privacy.secagg.crypto.signing import Kind
from ....privacy.secagg.parameters.descriptor import Mode, Noise, SessionDescriptor
from ....privacy.secagg.parameters.shared_noise import ClippedSum
from ....privacy.secagg.planning.session import build_session
from ....privacy.secagg.server.state_machine import MaskingServer, encode_offer


def describe_message(kind: Kind, session: SessionDescriptor) -> str:
    """Describe a site's message, other than a complaint. With groups, pass the session of the site's group."""
    shares = session.mode is Mode.SHARES
    dealt, plural = ("update", "updates") if shares else ("sketch", "sketches")
    chosen = "selected" if session.mode in (Mode.SKETCH, Mode.SHARES) else "in the sum"
    proof = ", and shares of a proof that this site's input has a bounded norm, encrypted for each other site"
    groups = f"for each group of {session.group_size} or more sites, a share of the sum"
    summed = groups if session.in_groups else "a share of the sum"
    unmasks = "for each other site, only the share needed to remove its mask from the sum"
    return {
        Kind.KEYS: "two public keys of this session, and a commitment to this site's own mask",
        Kind.SHARES: "shares of this site's mask secrets, encrypted for each other site; the server cannot read them",
        Kind.READY: "that this site has finished training",
        Kind.VOTE: "the largest magnitude in each tensor of the weighted update, masked; the server learns only the "
        "largest among all sites, to a power of two",
        Kind.MASKED: f"the digest of the {'encrypted shares' if shares else 'masked vector'}, uploaded separately",
        Kind.DEAL: f"shares of this site's {dealt}, encrypted for each other site; the server cannot read them",
        Kind.AGREE: "the digest of the secret shares that all sites sent" + proof * session.strict,
        Kind.CONFIRM: "the digest of all sites' norm-bound proofs",
        Kind.PRODUCTS: f"shares of the pairwise inner products of the {plural}, which give the norms and "
        "distances for the aggregation rule, and shares of the checks that every site followed the protocol",
        Kind.ACK: f"the digest of the list of sites {chosen}"
        + ", which fixes the groups" * session.in_groups
        + ", so that only one sum can be unmasked",
        Kind.UNMASK: unmasks,
        Kind.SUM: f"{summed} of the selected {plural}" + f", and {unmasks}" * (not shares),
    }[kind]


def describe_payload(session: SessionDescriptor) -> str:
    """Describe the payload that is uploaded separately from the protocol messages."""
    noise = "" if session.noise is Noise.NONE else f" and {session.noise.name.lower().replace('_', '-')} noise"
    content = "counts and totals" if session.whole else "update"  # whole: the inputs are integers
    if session.shares_noise:
        content = "sum of clipped gradients with its share of the noise, its weight and its number of examples"
    if session.fixed_point is not None:
        if session.weighted:
            content += ", its weight" if session.max_weight > 1 else " (the run falls back to equal weights)"
        content += ", its floating-point buffers" * bool(session.num_buffers)
        content += " and whether it was clipped or capped"
    if session.mode is Mode.SHARES:
        return f"this site's {content}, in shares encrypted for each other site; the server cannot read them"
    return f"this site's {content}{noise}, masked: indistinguishable from random without all other sites' masks"


Update: TypeAlias = npt.NDArray[Any] | ClippedSum  # an array is a float32 update or int64 counters

FEDERATION = "preview"
RUN = "preview"


@dataclass(frozen=True, slots=True, eq=False)
class DryRun:
    """The data that this site sent in a dry run.

    Attributes:
        session: the session; with groups, that of this site's group.
        words: the masked vector, or the bytes of the encrypted shares.
        masked: the signed message with the digest of ``words``.
        messages: the name, bytes and description of each message.
    """

    session: SessionDescriptor
    words: Words
    masked: bytes
    messages: tuple[dict[str, Any], ...]


def dry_run_plan(
    update_D: npt.NDArray[np.float32] | ClippedSum,
    weight: int | None,
    plan: Plan,
    policy: SumPolicy,
    scratch: Path,
    num_buffers: int = 0,
    tensor_sizes: tuple[int, ...] = (),
) -> DryRun:
    """Run the session that a server would offer to the plan's smallest cohort, using throwaway keys.

    Temporary files go under ``scratch``. The last ``num_buffers`` values of ``update_D`` are floating buffers.

    Raises:
        ConfigError: the plan has no valid session.
        PolicyRefused: the policy forbids the session.
        InvalidUpdate: the update is invalid.
    """
    digest, num_sites = hashlib.sha256(plan.model_dump_json().encode()).digest(), plan.cohort.sites_needed
    # Like the server, adapt the session to the site's limits.
    if policy.colluding_all_but and plan.protection == "masks" and plan.secure.colluders is None:
        secure = plan.secure.model_copy(update={"colluders": policy.colluders(num_sites)})
        plan = plan.model_copy(update={"secure": secure})

    num_values = update_D.num_values if isinstance(update_D, ClippedSum) else len(update_D)

    def describe(roster: Roster) -> SessionDescriptor:
        return build_session(
            plan,
            quorum=plan.cohort.quorum or plan.cohort.sites_needed,
            run=RUN,
            round=1,
            attempt=1,
            roster=roster,
            participants=tuple(roster.by_id),
            num_coordinates=num_values - num_buffers,
            num_buffers=num_buffers,
            layout_digest=digest,
            model_digest=digest,
            config_digest=digest,
            equal_weights=not policy.example_weights,
            tensor_sizes=tensor_sizes,
        )

    with TemporaryDirectory(dir=scratch) as folder:
        files = extensions.frozen_modes.DryRunFiles(Path(folder)) if plan.protection == "shares" else None
        result = dry_run_session(update_D, weight, policy, num_sites, describe, files)
        if isinstance(result.words, np.memmap):  # NFS cannot remove a folder in which a deleted file is still mapped
            Path(str(result.words.filename)).rename(f"{folder}.deal").unlink()
        return result


def dry_run_session(
    update_D: Update,
    weight: int | None,
    policy: SumPolicy,
    num_sites: int,
    describe: Callable[[Roster], SessionDescriptor],
    files: extensions.frozen_modes.DryRunFiles | None = None,
) -> DryRun:
    """Run a session in which the other sites send zeros and the aggregation rule selects every site.

    Args:
        update_D: this site's update or counters.
        weight: this site's weight; None for an unweighted sum.
        policy: the limits that every site applies.
        num_sites: the number of sites, including this one.
        describe: builds the session descriptor from a roster.
        files: storage for out-of-band data, if the mode has any.
    """
    operator, keys = Ed25519PrivateKey.generate(), [Ed25519PrivateKey.generate() for _ in range(num_sites)]
    roster = create_roster(operator, FEDERATION, 1, tuple(key.public_key().public_bytes_raw() for key in keys))
    sites = [Member(key, FEDERATION, operator.public_key().public_bytes_raw(), policy) for key in keys]
    descriptor, me = describe(roster), sites[0].site
    in_groups = descriptor.mode is Mode.GROUPS
    session = extensions.frozen_modes.find_group_session(descriptor, me) if in_groups else descriptor
    members = {
        member.site: replace(member, files=files.for_site(member.site)) if files else member
        for member in sites
        if member.site in session.participants
    }
    parties = _LocalSession(_create_server(session, roster), members, me, files)
    parties.join(encode_offer(descriptor, roster), descriptor)
    while not parties.collection.revealing:
        parties.answer()
        parties.send_updates(update_D, weight)
    assert parties.words is not None  # noqa: S101  (updates are sent before unmasking)
    return DryRun(
        session, parties.words, parties.masked, tuple(_summarise_message(message, session) for message in parties.sent)
    )


@dataclass(slots=True)
class _LocalSession:
    """All sites of a session and an honest server.

    Attributes:
        collection: the server's state machine.
        me: this site's ID.
        sent: every message that this site has sent.
        masked, words: see ``DryRun``.
    """

    collection: MaskingServer | extensions.frozen_modes.SharingServer
    members: Mapping[bytes, Member]
    me: bytes
    files: extensions.frozen_modes.DryRunFiles | None = None
    sent: list[bytes] = field(default_factory=list)
    masked: bytes = b""
    words: Words | None = None
    _states: dict[bytes, SiteState] = field(default_factory=dict)

    def join(self, offer: bytes, descriptor: SessionDescriptor) -> None:
        """Let every site answer the offer."""
        local = LocalContext(
            num_coordinates=descriptor.num_coordinates,
            num_buffers=descriptor.num_buffers,
            layout_digest=descriptor.layout_digest,
            model_digest=descriptor.model_digest,
            config_digest=descriptor.config_digest,
            shares_noise=descriptor.shares_noise,
            tensor_sizes=descriptor.narrow.tensor_sizes if descriptor.narrow else (),
        )
        for site, member in self.members.items():
            self._apply_step(site, join(offer, member, local))

    def answer(self) -> None:
        """Close the current phase and let every site answer the server's message."""
        for site, message in self.collection.close().items():
            self._apply_step(site, receive(self._states[site], message, self.members[site]))

    def send_updates(self, update_D: Update, weight: int | None) -> None:
        """Send each site's masked update, shares or sketch if it is due. The other sites' updates are zero."""
        for site, member in self.members.items():
            mine = site == self.me
            step = _encode_input(
                self._states[site],
                update_D if mine else _make_zero(update_D),
                member,
                weight if mine else weight and 1,
            )
            if step is not None:
                self._apply_step(site, step)

    def _apply_step(self, site: bytes, step: Step | Rejection) -> None:
        if isinstance(step, Rejection):
            raise _to_error(step)
        if step.refusal is not None:
            raise _to_error(step.refusal)
        self._states[site] = step.state
        if step.reply is None:
            return
        in_file = self.files is not None and self.files.submit(step.state, step.reply, self.collection)
        if not in_file:
            self._submit(step.reply, step.words)
        if site == self.me:
            self.sent.append(step.reply)
            if step.words is not None:
                self.masked, self.words = step.reply, step.words
            elif self.files is not None and in_file and step.reply[0] == Kind.MASKED:
                self.masked, self.words = step.reply, self.files.map_deal(step.state)

    def _submit(self, reply: bytes, words: Words | None) -> None:
        """Submit a message to the server, with its shares or the digest of its masked vector."""
        if words is None:
            refusal = self.collection.receive(reply)
        elif self.collection.descriptor.mode is Mode.SHARES:
            refusal = self.collection.receive(words.tobytes())
        else:
            digest = hashlib.sha256(words.data).digest()
            refusal = self.collection.receive(reply, words_digest=digest, num_bytes=words.nbytes)
        if refusal is not None:
            raise abort(refusal.code, refusal.reason, refusal.blamed)


def _to_error(refusal: Rejection) -> PolicyRefused:
    return PolicyRefused(f"{refusal.code}: {refusal.reason}")


def _create_server(session: SessionDescriptor, roster: Roster) -> MaskingServer | extensions.frozen_modes.SharingServer:
    if session.mode in (Mode.SKETCH, Mode.SHARES):
        return extensions.frozen_modes.SharingServer(session, roster, generate_secret(), lambda found: found.sites)
    return MaskingServer(session, roster)


def _make_zero(update_D: Update) -> Update:
    if not isinstance(update_D, ClippedSum):
        return np.zeros_like(update_D)
    return replace(update_D, sum_D=np.zeros(update_D.num_values), statistics=None)


def _encode_input(state: SiteState, update_D: Update, member: Member, weight: int | None) -> Step | None:
    match state.descriptor.mode, state.stage:
        case Mode.SHARES, Stage.SETTLED if not isinstance(update_D, ClippedSum):  # the set of dealers is fixed
            return extensions.frozen_modes.share_update(state, update_D, member)
        case Mode.SKETCH, Stage.SETTLED if not isinstance(update_D, ClippedSum):
            return extensions.frozen_modes.share_sketch(state, update_D, member)
        case _, Stage.DELIVERED | Stage.RANGED:  # the other sites' mask shares, or the ranges, have arrived
            return mask(state, update_D, member, weight=weight)
        case _:
            return None


def _summarise_message(message: bytes, session: SessionDescriptor) -> dict[str, Any]:
    kind = Kind(message[0])
    description = describe_message(kind, session)
    return {"message": kind.label, "holds": description, "num_bytes": len(message), "hex": message.hex()}
