"""The collection of a session's masked updates, and of the shares that unmask their sum.

A session waits for the sites that it needs (``dropouts``). An attempt that fails before the unmasking phase is retried
with fresh keys. Once sites may have revealed shares, a retry is unsafe: if the sum is corrupt, the round is aborted
(state ``SPENT``) and ``recovery`` decides how the run continues.
"""

from __future__ import annotations

import asyncio

from ....algorithms.compression.auto import FULL
from ....errors import ConfigError, InvalidUpdate, SecureSumFailed, TooFewUpdates
from ....plan import Compression, Plan
from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.crypto.signing import site_id
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.server.state_machine import MaskingPhase as SumPhase
from ....privacy.secagg.server.unmasking import recover_masks
from ....protos.messages import Outcome, Phase, Release, Work
from ...collection import CollectionDecision, CollectionState, choose_lenience, limit_stragglers
from ...federation import Federation
from ...rounds.assignments import build_assignment
from ...rounds.buffer import weigh_by_staleness
from ...rounds.compression.choices import adapt_words
from ...rounds.dp_step import account_secagg_release, new_noise_secret
from ...rounds.membership import drop_backing_off
from ...rounds.protection import OnFailure
from ...rounds.responses import find_start
from ...rounds.retries import fail_attempt, lacks_required, retry_attempt
from ...rounds.shortfall import diagnose
from ...rounds.summaries import describe_absent
from ...rounds.suspension import suspend_distrusted
from ...secagg_state.sessions import SecAggSession
from ...storage.records import Round, Run, Verdict
from ..repeated_starts import require_no_repeat_refused, require_no_strict_site_exposed, warn_of_changed_cohort
from .descriptor import build_descriptor
from .dropouts import count_required_sites, is_past_upload, is_upload_phase, wait_for_dropouts
from .eligibility import list_eligible
from .phases import collect_phase, run_phases
from .recovery import find_exclusions, reduce_plan
from .site_limits import (
    fall_back_to_equal_weights,
    list_refusing_weights,
    raise_colluders,
    uses_equal_weights,
)


async def collect_masked_updates(fed: Federation, run: Run, round: Round, on_failure: OnFailure) -> Round:
    """Run the protocol until the sum can be unmasked, then close the round. Abort it if the shares are corrupt.

    If the attempt fails, call ``on_failure`` with the sites that timed out. Once a retry is due, return the open round
    with a reason.

    Raises:
        QuorumNotMet: This attempt failed, and no retry is left.
        SecureSumFailed: Shares may have been revealed, but too few to unmask the sum so far.
        RoundFailed: Continuing could expose an update; see ``repeated_starts``.
    """
    work, silent = Work(run.id, round.number, Phase.TRAIN), set[str]()
    session = fed.secagg.find(work)
    try:
        if session is None or session.attempt != round.attempt:
            _open_session(fed, run, round, work)
        session = await _run_session(fed, run, round, silent)
    except (SecureSumFailed, ConfigError, TooFewUpdates, InvalidUpdate) as error:
        session = fed.secagg.find(work)
        session = session if session is not None and session.attempt == round.attempt else None
        if session is not None and session.state.revealing:
            if not isinstance(error, SecureSumFailed) or error.reason != AbortCode.BAD_DEALER:
                raise  # the round stays open for the missing shares
            return abort_after_unmasking(fed, run, round, session, error)
        if session is not None and (refusing := _list_refusing_weights(fed, round, session)):
            return await collect_masked_updates(fed, run, fall_back_to_equal_weights(fed, round, refusing), on_failure)
        if isinstance(error, SecureSumFailed) and error.blamed:
            fed.secagg.blame(work, error.blamed)
        reason = f"{error}{describe_absent(fed, round)}"
        fail_attempt(fed, round, reason)
        require_no_repeat_refused(fed, round)
        parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        shortfall = diagnose(fed, parts, silent, spare=len(parts) - count_required_sites(session) if session else -1)
        charged = session.masked if session is not None and run.plan.noises_sum else ()
        on_failure(silent)
        return await retry_attempt(fed, run, round, reason, shortfall, charged)
    warn_of_changed_cohort(fed, round, session.masked)
    fed.feed.publish("round_closed", run=run.id, round=round.number)
    return fed.rounds.close(run.id, round.number, {}, new_noise_secret(run))


async def _run_session(fed: Federation, run: Run, round: Round, silent: set[str]) -> SecAggSession:
    """Run the session until its sum can be unmasked. ``silent`` receives the sites that timed out in the last phase."""
    work = Work(run.id, round.number, Phase.TRAIN)

    async def wait(session: SecAggSession) -> None:
        silent.clear()
        decision = await _wait_for_phase(fed, run, round, work, session)
        silent.update(decision.silent)
        if _list_refusing_weights(fed, round, session):  # even if the quorum could do without those sites
            raise abort(AbortCode.POLICY, "a site refuses unequal weights")
        if decision.state is CollectionState.MISSED and fed.secagg.current(work).waiting:
            raise abort(AbortCode.TOO_FEW, f"fewer than {count_required_sites(session)} sites can send a masked update")
        if not is_past_upload(session) and lacks_required(fed, run, round, silent):
            raise abort(AbortCode.TOO_FEW, "a site that has approved the run is missing")
        if is_upload_phase(session):
            require_no_strict_site_exposed(fed, round, fed.secagg.current(work).masked)

    while True:
        _send_assignments(fed, run, round)
        try:
            session = await run_phases(fed, work, lambda session: _release_dropouts(fed, work, session), wait)
            await asyncio.to_thread(recover_masks, session.state.snapshot())  # raises unless the shares suffice
            return session
        except SecureSumFailed as error:
            if error.reason != AbortCode.TOO_FEW or error.blamed:
                raise
            eligible = drop_backing_off(fed, run, round.number, list_eligible(fed, run, round.number))
            if not await wait_for_dropouts(fed, run, round, fed.secagg.current(work), silent, eligible):
                raise


def _list_refusing_weights(fed: Federation, round: Round, session: SecAggSession) -> list[str]:
    """Return the sites that would join the session with equal weights, while it is still collecting keys."""
    is_negotiable = session.state.phase is SumPhase.KEYS and not session.descriptor.has_equal_weights
    return list_refusing_weights(fed, round) if is_negotiable else []


def abort_after_unmasking(
    fed: Federation, run: Run, round: Round, session: SecAggSession, error: SecureSumFailed
) -> Round:
    """Abort a round whose sum is unusable and may have been revealed. The global model is unchanged.

    Sites identified as faulty lose reputation.
    """
    work, blamed = Work(run.id, round.number, Phase.TRAIN), {session.names[id] for id in error.blamed}
    reason = f"{error}; faulty sites: {', '.join(sorted(blamed))}" if blamed else str(error)
    parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    round = fed.rounds.abort_unmasked(
        run.id,
        round.number,
        code=error.reason,
        reason=reason,
        summed=session.masked,
        blamed=blamed,
        marked=blamed,
        memory=fed.config.reputation.memory,
        noised=account_secagg_release(fed, session.descriptor),
    )
    for part in parts:
        if part.verdict in (Verdict.ASKED, Verdict.ACCEPTED):
            fed.sessions.send(part.site, Release(work, Outcome.CANCELLED, reason))
    fed.secagg.forget(run.id, round.number)
    fed.inbox.forget_round(run.id, round.number)
    fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
    suspend_distrusted(fed)
    return round


def _open_session(fed: Federation, run: Run, round: Round, work: Work) -> SecAggSession:
    roster = fed.rosters.latest()
    keys = fed.registry.signing_keys()
    cohort = [part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)]
    if gone := sorted(set(cohort) - keys.keys()):
        raise ConfigError(f"{', '.join(gone)} left the federation before secure aggregation began")
    assert roster is not None  # noqa: S101  (the cohort was sampled from the roster)
    ids = tuple(site_id(keys[site]) for site in cohort)
    plan, equal_weights = run.plan, uses_equal_weights(fed, run)
    if len(cohort) < plan.cohort.sites_needed and plan.buffer is None:
        plan = reduce_plan(fed, run, round.base_sha256, find_exclusions(fed, run, round.number))
    plan = raise_colluders(fed, run, plan, cohort, roster, round.quorum)
    weights = weigh_by_staleness(fed, run, round)
    staleness = {site_id(keys[site]): weights[site] for site in cohort if weights}
    assignment, layout = build_assignment(fed, run, round, Phase.TRAIN), fed.layout(round.base_sha256)

    def describe(plan: Plan) -> SessionDescriptor:
        return build_descriptor(plan, round, assignment, layout, roster, ids, staleness, equal_weights)

    descriptor = describe(plan)
    if plan.adapts_words:
        offers = {FULL: descriptor} | {codec: describe(_name_codec(plan, codec)) for codec in ("bf16", "int8")}
        sizes = {codec: _count_update_bytes(offer) for codec, offer in offers.items()}
        descriptor = offers[adapt_words(fed, run, round.number, sizes, cohort)]
    return fed.secagg.open(work, round.attempt, descriptor, roster)


def _name_codec(plan: Plan, codec: str) -> Plan:
    assert plan.compression is not None  # noqa: S101  (the plan says "auto")
    return plan.model_copy(
        update={"compression": Compression(name=codec, error_feedback=plan.compression.error_feedback)}
    )


def _count_update_bytes(session: SessionDescriptor) -> int:
    ranges = (0,) * len(session.narrow.tensor_sizes) if session.narrow else ()
    return session.count_words(ranges) * session.ring.word_bytes


def _send_assignments(fed: Federation, run: Run, round: Round) -> None:
    """Send the assignment to the sites that have not uploaded. Training overlaps with the key exchange."""
    assignment = build_assignment(fed, run, round, Phase.TRAIN)
    for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN):
        if part.verdict is Verdict.ASKED:
            fed.sessions.send(part.site, assignment)


async def _wait_for_phase(
    fed: Federation, run: Run, round: Round, work: Work, session: SecAggSession
) -> CollectionDecision:
    """Wait for the responses of one phase. Progress extends only the phases that train.

    Unless the plan limits attempts, the wait ends once too few sites can upload, so that the others need not.
    """
    cohort, required = run.plan.cohort, count_required_sites(session)
    trains = is_upload_phase(session) or session.state.phase is SumPhase.READY
    started = find_start(fed, round.started, resumed=trains and bool(session.trained))
    count, lenience = (max(required, round.quorum), choose_lenience(run.plan)) if trains else (required, 1.0)
    decision = await collect_phase(
        fed,
        work,
        session,
        fed.participations.in_phase(run.id, round.number, Phase.TRAIN),
        silence_seconds=cohort.deadline_seconds,
        seconds=cohort.round_seconds or float("inf") if trains else cohort.deadline_seconds,
        enough=_count_sufficient_uploads(round, session) if trains else None,
        required=0 if run.plan.limits_attempts or is_past_upload(session) else required,
        limits=limit_stragglers(cohort, count, started, lenience),
        waits_for_queue=trains or session.state.phase is SumPhase.KEYS,  # a site may rehearse before it joins
    )
    require_no_repeat_refused(fed, round)
    return decision


def _count_sufficient_uploads(round: Round, session: SecAggSession) -> int:
    """Return the number of uploads that ends the phase early: the target, and enough to unmask despite dropouts."""
    state, descriptor = session.state, session.descriptor
    session_needs = max(descriptor.needed_survivors, descriptor.needed_acks, state.threshold)
    return max(round.target, session_needs + descriptor.dropouts)


def _release_dropouts(fed: Federation, work: Work, session: SecAggSession) -> None:
    """Record and notify the sites that have dropped out of the session. Safe to repeat after a restart."""
    remaining, masked = {session.names[id] for id in session.outgoing}, session.masked
    for part in fed.participations.in_phase(work.run, work.round, Phase.TRAIN):
        if part.verdict is not Verdict.ASKED or part.site in remaining - masked:
            continue
        if part.site in masked:  # the server crashed before recording the upload
            fed.participations.settle(work, part.site, Verdict.ACCEPTED)
            continue
        reason = f"no response; secure aggregation of round {work.round} continues without this site"
        fed.participations.settle(work, part.site, Verdict.ABSENT, reason=reason)
        fed.metrics.count_absent(part.site)
        fed.sessions.send(part.site, Release(work, Outcome.LATE, reason))
