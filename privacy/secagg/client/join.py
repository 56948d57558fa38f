"""First client step (AdvertiseKeys in Bonawitz et al. 2017): validate the server's offer and generate keys."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from ....errors import SecureSumFailed
from ..abort import AbortCode, Rejection, abort, to_rejection
from ..crypto.keys import commit_to_seed, generate_secret, public_key
from ..crypto.roster import Roster
from ..crypto.signing import Kind, sign
from ..parameters.descriptor import SessionDescriptor
from ..protocol.messages import Keys, Offer, unframe
from .member import LocalContext, Member
from .model_reuse import ModelUse, check_model_reuse, check_same_participants, object_to_reuse
from .policy import SumPolicy
from .state import SiteState, Stage, Step, record_reply

UNVERIFIED_ROSTER = 0  # in place of the version, which starts at 1
MAX_OFFER_BYTES = 2 << 20


def join(message: bytes, member: Member, local: LocalContext, previous: SiteState | None = None) -> Step | Rejection:
    """Validate an offer and reply with fresh keys.

    Args:
        previous: the state of the site's latest attempt at the same run and round, which the new state replaces.
    """
    if previous is not None and (answer := previous.find_reply(message)):
        return Step(previous, answer.reply)
    try:
        state = _accept_offer(message, member, local, previous)
    except SecureSumFailed as error:
        return to_rejection(error)
    sid = state.descriptor.sid
    keys = Keys(public_key(state.seal_key), public_key(state.mask_key), commit_to_seed(sid, state.site, state.seed))
    return record_reply(state, message, sign(member.key, Kind.KEYS, sid, keys.to_bytes()).to_bytes())


def _accept_offer(message: bytes, member: Member, local: LocalContext, previous: SiteState | None) -> SiteState:
    if len(message) > MAX_OFFER_BYTES:
        raise abort(
            AbortCode.BAD_MESSAGE,
            f"the server's secure aggregation offer has {len(message)} bytes, expected at most {MAX_OFFER_BYTES}",
        )
    kind, sid, body = unframe(message)
    offer = Offer.from_bytes(body)
    session, roster = SessionDescriptor.from_bytes(offer.descriptor), Roster.from_bytes(offer.roster)
    if kind is not Kind.OFFER or sid != session.sid:
        raise abort(
            AbortCode.BAD_MESSAGE,
            "the message is not an offer to start secure aggregation, or its session id does not match",
        )
    if member.operator_key is not None:
        roster.verify(member.operator_key, federation=member.federation, at_least=local.roster_version)
    if session.federation != member.federation or session.roster_digest != roster.digest:
        raise abort(
            AbortCode.POLICY,
            "the secure aggregation session names another federation or another roster (the signed list of site keys)",
        )
    site, keys = member.site, roster.by_id
    if unknown := [other for other in session.participants if other not in keys]:
        raise abort(
            AbortCode.NOT_IN_ROSTER,
            "some secure aggregation participants are not in the roster (the signed list of site keys)",
            unknown,
        )
    if site not in session.participants:
        raise abort(AbortCode.BAD_LIST, "this site is not among the participants of this secure aggregation")
    member.policy.require_roster(session, len(keys))
    member.policy.require_parameters(session)
    _require_same_work(session, local)
    _require_own_staleness(session, site, local)
    require_safe_reuse(session.participants, local.trainings, member.policy, session)
    _require_fresh(session, previous)
    member.policy.require_equal_weights(session)  # last, so that the run gives up its weights only if that helps
    return SiteState(
        stage=Stage.KEYS_SENT,
        descriptor=session,
        site=site,
        public_keys=tuple(keys[other] for other in session.participants),
        roster_version=UNVERIFIED_ROSTER if member.operator_key is None else roster.version,
        base_digest=local.base_digest,
        seal_key=generate_secret(),  # X25519 key for encrypting shares
        mask_key=generate_secret(),
        seed=generate_secret(),
        rounding=generate_secret(),
        earlier=previous.exposures if previous else (),
    )


def _require_same_work(session: SessionDescriptor, local: LocalContext) -> None:
    for what, theirs, ours in (
        ("model architecture", session.layout_digest, local.layout_digest),
        ("model", session.model_digest, local.model_digest),
        ("configuration", session.config_digest, local.config_digest),
    ):
        if theirs != ours:
            reason = (
                f"the secure aggregation session uses another {what} ({theirs.hex()[:12]}) than this site was given"
            )
            raise abort(AbortCode.POLICY, f"{reason} ({ours.hex()[:12]})")
    if session.shares_noise != local.shares_noise:
        reason = "the secure aggregation session and this site's assignment disagree on whether the noise is shared"
        raise abort(AbortCode.POLICY, reason)
    if session.num_buffers not in (0, local.num_buffers):
        reason = (
            f"the secure aggregation session sums {session.num_buffers} buffer values, the assignment asks for "
            f"{local.num_buffers}"
        )
        raise abort(AbortCode.POLICY, reason)
    if session.num_coordinates != local.num_coordinates:
        reason = (
            f"the secure aggregation session sums {session.num_coordinates} values, but this site expects "
            f"{local.num_coordinates}"
        )
        raise abort(AbortCode.POLICY, reason)
    # Tensors of the server's choice could show the largest magnitude of any single coordinate.
    if session.narrow is not None and session.narrow.tensor_sizes != local.tensor_sizes:
        raise abort(AbortCode.POLICY, "the secure aggregation session lists other tensors than this site's model has")


def _require_own_staleness(session: SessionDescriptor, site: bytes, local: LocalContext) -> None:
    """Check that the session discounts a buffered update at least as much as its assignment specifies."""
    limit = local.prepared.staleness if local.prepared else None
    theirs = session.staleness[session.participants.index(site)] if session.staleness else None
    if (limit is None) != (theirs is None) or (limit is not None and theirs is not None and theirs > limit):
        reason = (
            f"this site's staleness weight is {theirs} in the secure aggregation session, but {limit} in its assignment"
        )
        raise abort(AbortCode.POLICY, reason)


def require_safe_reuse(
    asked: Collection[bytes], trainings: Sequence[ModelUse], policy: SumPolicy, session: SessionDescriptor | None = None
) -> None:
    """Check that this sum cannot be differenced against earlier sums of updates from the same model.

    Args:
        asked: the ids of all participants.
        trainings: the attempts in which this site sent an update of the model.
        session: needed to recognise a repeat with the same participants.

    Raises:
        SecureSumFailed: "policy", with a message that starts with "model-reused".
    """
    if policy.repeats == "always":
        return
    fault = check_model_reuse(asked, trainings, policy.min_honest, policy.trainings_per_model)
    if fault and policy.repeats == "same-participants" and session is not None:
        difference = check_same_participants(session, trainings)
        fault = f"{fault}; {difference}" if difference else ""
    if fault:
        objection = object_to_reuse(fault, policy.causes.get("trainings_per_model", ""))
        raise SecureSumFailed(fault, reason=AbortCode.POLICY.value, objections=[objection])


def _require_fresh(session: SessionDescriptor, previous: SiteState | None) -> None:
    if previous is None:
        return
    before = previous.descriptor
    if (before.run, before.round) != (session.run, session.round):
        raise ValueError("the previous secure aggregation state must belong to the same run and round")
    if previous.stage is Stage.REVEALED:  # this site has sent its shares for unmasking
        raise abort(AbortCode.ALREADY_REVEALED, f"round {session.round} of run {session.run} was already unmasked")
    if previous.exposures and session.model_digest != before.model_digest:  # exposures: attempts that sent an update
        # Otherwise the round would be recorded under the new model, and reuse of the first would go undetected.
        raise abort(
            AbortCode.POLICY,
            "cannot retry secure aggregation: this site already sent an update of another model in this round",
        )
    if session.attempt <= before.attempt:
        raise abort(
            AbortCode.POLICY, f"secure aggregation attempt {session.attempt} is not after attempt {before.attempt}"
        )
