"""A site's answer to an offer: everything about it is checked, then fresh keys.

In a session over groups, the site works out its group and joins that group's session; from here on there is no other.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ....errors import SecureSumFailed
from ..abort import AbortCode, Rejection, abort, to_rejection
from ..crypto.keys import commit_to_seed, generate_secret, public_key
from ..crypto.roster import Roster
from ..crypto.signing import Kind, sign
from ..parameters.descriptor import Mode, SessionDescriptor
from ..parameters.groups import find_group_session
from ..protocol.messages import Keys, Offer, unframe
from .member import LocalContext, Member
from .model_reuse import ModelUse, check_model_reuse, check_same_participants
from .policy import SumPolicy
from .state import SiteState, Stage, Step, record_reply

UNVERIFIED_ROSTER = 0  # in place of the version, which starts at 1
MAX_OFFER_BYTES = 2 << 20
MAX_SHARING_ATTEMPTS = (
    2  # each attempt draws other sketches of the same update, and lets each colluder ask another question
)


def join(message: bytes, member: Member, local: LocalContext, previous: SiteState | None = None) -> Step | Rejection:
    """Answer an offer with fresh keys.

    Args:
        message: the server's offer.
        member: this site.
        local: what it knows about the work.
        previous: the state of its latest attempt at the same run and round, which the new one replaces.
    """
    if previous is not None and (answer := previous.find_reply(message)):
        return Step(previous, answer.reply)
    try:
        state = _joined(message, member, local, previous)
    except SecureSumFailed as error:
        return to_rejection(error)
    sid = state.descriptor.sid
    keys = Keys(public_key(state.seal_key), public_key(state.mask_key), commit_to_seed(sid, state.site, state.seed))
    return record_reply(state, message, sign(member.key, Kind.KEYS, sid, keys.to_bytes()).to_bytes())


def _joined(message: bytes, member: Member, local: LocalContext, previous: SiteState | None) -> SiteState:
    if len(message) > MAX_OFFER_BYTES:
        raise abort(AbortCode.BAD_MESSAGE, f"the offer has {len(message)} bytes, at most {MAX_OFFER_BYTES}")
    kind, sid, body = unframe(message)
    offer = Offer.from_bytes(body)
    session, roster = SessionDescriptor.from_bytes(offer.descriptor), Roster.from_bytes(offer.roster)
    if kind is not Kind.OFFER or sid != session.sid:
        raise abort(AbortCode.BAD_MESSAGE, "the message is not the offer of the session that it names")
    if member.operator_key is not None:
        roster.verify(member.operator_key, federation=member.federation, at_least=local.roster_version)
    if session.federation != member.federation or session.roster_digest != roster.digest:
        raise abort(AbortCode.POLICY, "the session names another federation or another roster")
    site, keys = member.site, roster.by_id
    if strangers := [other for other in session.participants if other not in keys]:
        raise abort(AbortCode.NOT_IN_ROSTER, "participants are not in the roster", strangers)
    if site not in session.participants:
        raise abort(AbortCode.BAD_LIST, "this site is not among the participants")
    member.policy.require(session)
    _require_same_work(session, local)
    _require_own_staleness(session, site, local)
    require_safe_reuse(session.participants, local.trainings, member.policy, session)
    _require_fresh(session, previous)
    asked = session.participants
    if session.mode is Mode.GROUPS:
        session = find_group_session(session, site)
        _require_same_group(session, local)
    return SiteState(
        stage=Stage.KEYS_SENT,
        descriptor=session,
        site=site,
        public_keys=tuple(keys[other] for other in session.participants),
        roster_version=UNVERIFIED_ROSTER if member.operator_key is None else roster.version,
        base_digest=local.base_digest,
        seal_key=generate_secret(),
        mask_key=generate_secret(),
        seed=generate_secret(),
        rounding=generate_secret(),
        asked=asked,
        earlier=previous.exposures if previous else (),
    )


def _require_same_work(session: SessionDescriptor, local: LocalContext) -> None:
    for what, theirs, ours in (
        ("tensor layout", session.layout_digest, local.layout_digest),
        ("model", session.model_digest, local.model_digest),
        ("configuration", session.config_digest, local.config_digest),
    ):
        if theirs != ours:
            reason = f"the session is about another {what} ({theirs.hex()[:12]}) than this site was given"
            raise abort(AbortCode.POLICY, f"{reason} ({ours.hex()[:12]})")
    if session.num_buffers not in (0, local.num_buffers):
        reason = f"the session sums {session.num_buffers} buffer values, the assignment asks for {local.num_buffers}"
        raise abort(AbortCode.POLICY, reason)
    if session.num_coordinates != local.num_coordinates:
        reason = f"the session sums {session.num_coordinates} coordinates, the layout has {local.num_coordinates}"
        raise abort(AbortCode.POLICY, reason)


def _require_own_staleness(session: SessionDescriptor, site: bytes, local: LocalContext) -> None:
    """Check that an update which lay ready is discounted for its age, by as much as its order says or more."""
    most = local.prepared.staleness if local.prepared else None
    theirs = session.staleness[session.participants.index(site)] if session.staleness else None
    if (most is None) != (theirs is None) or (most is not None and theirs is not None and theirs > most):
        reason = f"this site's update weighs {theirs} for its age in the session, and {most} by its order"
        raise abort(AbortCode.POLICY, reason)


def _require_same_group(session: SessionDescriptor, local: LocalContext) -> None:
    if local.group and not session.regroups and local.group != session.participants:
        reason = "this site would be in another group than before in this run: sums over both tell its update apart"
        raise abort(AbortCode.BAD_GROUPING, reason)


def require_safe_reuse(
    asked: Collection[bytes], trainings: Sequence[ModelUse], policy: SumPolicy, session: SessionDescriptor | None = None
) -> None:
    """Check that what other rounds have summed of a model does not tell updates apart with what is summed now.

    Args:
        asked: the ids of all participants; where sums are over groups, of all groups.
        trainings: in which this site has sent an update of the model.
        policy: this site's.
        session: needed to recognize a repeat with the same participants.

    Raises:
        SecureSumFailed: "policy", with "model-reused" at the beginning.
    """
    if policy.repeats == "always":
        return
    fault = check_model_reuse(asked, trainings, policy.min_honest, policy.trainings_per_model)
    if fault and policy.repeats == "same-participants" and session is not None:
        difference = check_same_participants(session, trainings)
        fault = f"{fault}; {difference}" if difference else ""
    if fault:
        raise abort(AbortCode.POLICY, fault)


def _require_fresh(session: SessionDescriptor, previous: SiteState | None) -> None:
    if previous is None:
        return
    before = previous.descriptor
    if (before.run, before.round) != (session.run, session.round):
        raise ValueError("previous must be of the same run and round")
    if previous.stage is Stage.REVEALED:
        raise abort(AbortCode.ALREADY_REVEALED, f"round {session.round} of run {session.run} was revealed before")
    if previous.exposures and session.model_digest != before.model_digest:
        # Else this round would be remembered as that of another model, and the first could be summed from again.
        raise abort(AbortCode.POLICY, "this site has sent an update of another model in this round")
    if session.mode in (Mode.SKETCH, Mode.SHARES) and len(previous.exposures) >= MAX_SHARING_ATTEMPTS:
        reason = (
            f"this site has sent its update in {MAX_SHARING_ATTEMPTS} attempts, each of which may have shown products"
        )
        raise abort(AbortCode.POLICY, f"{reason} of it; another would show more")
    if session.attempt <= before.attempt:
        raise abort(AbortCode.POLICY, f"attempt {session.attempt} is not after attempt {before.attempt}")
