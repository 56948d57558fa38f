"""Secure rounds: what is collected are masked updates and what takes the masks off their sum, phase by phase.

Opening, committing and evaluating a round are as in ``synchronous``. Before the last phase an attempt may fail and be
made again, with fresh keys; once sites may have given shares away, no other attempt can be opened. A round that then
lacks answers waits for them; one whose sum is of no use is spent, and the next starts from the same model.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Mapping
from pathlib import Path

from ...errors import ConfigError, InvalidUpdate, QuorumNotMet, SecureSumFailed, TooFewUpdates
from ...modelfile import ModelFile
from ...privacy.secagg.abort import AbortCode
from ...privacy.secagg.client.dp_events import max_update_norm
from ...privacy.secagg.crypto.signing import site_id
from ...privacy.secagg.parameters.descriptor import FIXED_POINT_VERSION, FRESH_WEIGHT
from ...privacy.secagg.protocol.share_sizes import is_out_of_band
from ...privacy.secagg.server.state_machine import MaskingServer
from ...privacy.secagg.server.state_machine import Phase as SumPhase
from ...protos.messages import Outcome, Phase, Release, Work
from ..federation import Federation
from ..model_update.combine import StepFiles, step_model
from ..notice_sources.precision import STALENESS_CAPPED
from ..optimizers import build_optimizer
from ..rounds.assignments import build_assignment
from ..rounds.buffer import weigh_by_staleness
from ..rounds.secagg_phases import collect_phase, run_phases
from ..rounds.summaries import describe_absent
from ..rounds.suspension import suspend_distrusted
from ..secagg.descriptor import build_descriptor
from ..secagg.sessions import SecAggSession
from ..secagg.state import SumState, get_contributors, snapshot_state, uses_shares
from ..secagg.unmasking import require_unmaskable, unmask_means
from ..storage.records import NoisedRelease, Notice, Round, Run, UpdateScore, Verdict
from .dp_step import CentralDpRound, account_secagg_release, new_noise_secret
from .repeated_starts import require_no_repeat_refused, require_no_strict_site_exposed, warn_of_changed_cohort
from .secure_recovery import Exclusions, find_exclusions, reduce_plan

# With these a sum that was opened, or may have been, is of no use.
ABORTS_AFTER_UNMASKING = (AbortCode.BAD_DEALER, AbortCode.UNDECODABLE, AbortCode.SKETCH_MISMATCH)


async def collect_masked_updates(fed: Federation, run: Run, round: Round) -> Round:
    """Lead the cohort through the phases until the masks can be taken off; fix whose updates are in the sum.

    Returns:
        The round, closed; or spent, where the shares that were given away open no sum.

    Raises:
        QuorumNotMet: this attempt has failed and may be made again.
        SecureSumFailed: shares may have been given away, and they open no sum yet.
        RoundFailed: as ``require_no_repeat_refused`` and ``require_no_strict_site_exposed``.
    """
    work = Work(run.id, round.number, Phase.TRAIN)
    session = fed.secagg.find(work)
    try:
        if session is None or session.attempt != round.attempt:
            _open(fed, run, round, work)
        _ask(fed, run, round)
        session = await run_phases(
            fed,
            work,
            let_go=lambda session: _let_go(fed, work, session),
            answers=lambda session: _answers(fed, run, round, work, session),
        )
    except (SecureSumFailed, ConfigError, TooFewUpdates, InvalidUpdate) as error:
        if isinstance(error, SecureSumFailed) and error.blamed:
            fed.secagg.blame(work, error.blamed)
        reason = f"{error}{describe_absent(fed, round)}"
        fed.rounds.fail(run.id, round.number, reason)
        fed.feed.publish("round_failed", run=run.id, round=round.number, detail=reason)
        require_no_repeat_refused(fed, round)
        raise QuorumNotMet(reason) from error
    try:
        await asyncio.to_thread(require_unmaskable, snapshot_state(session.state))  # or it goes on waiting
    except SecureSumFailed as error:
        if error.reason not in ABORTS_AFTER_UNMASKING:
            raise
        return abort_after_unmasking(fed, run, round, session, error)
    warn_of_changed_cohort(fed, round, [session.names[id] for id in get_contributors(session.state)])
    fed.feed.publish("round_closed", run=run.id, round=round.number)
    return fed.rounds.close(run.id, round.number, {}, new_noise_secret(run))


def abort_after_unmasking(
    fed: Federation, run: Run, round: Round, session: SecAggSession, error: SecureSumFailed
) -> Round:
    """End a round whose sum is of no use and was opened, or may have been; its model stands.

    Who is known to have spoilt it is marked. Where nobody is, as with sketches that are not those of the sum, everybody
    in it is.
    """
    work, names = Work(run.id, round.number, Phase.TRAIN), session.names
    summed, blamed = {names[id] for id in get_contributors(session.state)}, {names[id] for id in error.blamed}
    told = f"{error}; to blame: {', '.join(sorted(blamed))}" if blamed else str(error)
    waiting = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    round = fed.rounds.abort_unmasked(
        run.id,
        round.number,
        code=error.reason,
        reason=told,
        summed=summed,
        blamed=blamed,
        marked=blamed or summed if error.reason == AbortCode.SKETCH_MISMATCH else blamed,
        memory=fed.config.reputation.memory,
        noised=account_secagg_release(fed, session.descriptor),
    )
    for part in waiting:
        if part.verdict in (Verdict.ASKED, Verdict.ACCEPTED):
            fed.sessions.send(part.site, Release(work, Outcome.CANCELLED, told))
    fed.secagg.forget(run.id, round.number)
    fed.inbox.forget_round(run.id, round.number)
    fed.feed.publish("round_failed", run=run.id, round=round.number, detail=told)
    suspend_distrusted(fed)
    return round


def run_secagg_step(
    fed: Federation,
    run: Run,
    round: Round,
    state: SumState,
    names: Mapping[bytes, str],
    weights: Mapping[str, int],
    noise: CentralDpRound | None = None,
) -> tuple[dict[str, UpdateScore], StepFiles, NoisedRelease | None, tuple[Notice, ...]]:
    """Take the masks off and combine what is then seen into the next model; to be called in a thread.

    Args:
        state: as it is: nobody changes it meanwhile.
        names: of the participants, by id.
        weights: what each prepared update weighs for its age (``weights_for_age``), by site.
        noise: what the server adds, if it does.

    Returns:
        What became of each site that sent a masked update, the model, what it costs where the server added noise, and
        notices about clipping, capped weights and rounding.

    Raises:
        FoedusError: as ``open_means`` and ``step_model``.
    """
    model, attempt = ModelFile.open(fed.blobs.path(round.base_sha256)), secrets.token_hex(4)
    written: list[Path] = []

    def scratch(name: str) -> Path:
        return fed.blobs.scratch(f"{run.id}-{round.number}-{attempt}-{name}")

    def mean(name: str) -> Path:
        written.append(scratch(name))
        return written[-1]

    def row(id: bytes) -> Path:
        return fed.inbox.update(run.id, round.number, names[id])

    try:
        whole = _given_back(weights, state, names)
        opened = unmask_means(state, run.plan, round.number, row, model.layout, mean, whole)
        step = step_model(
            model,
            opened.means,
            opened.combination,
            build_optimizer(run.plan.server_optimizer),
            fed.blobs.path(round.base_optimizer_sha256) if round.base_optimizer_sha256 else None,
            out=scratch("model"),
            state_out=scratch("state"),
            beside=opened.buffers,
            buffers="average" if state.descriptor.num_buffers else "local",
            noise=noise.noise(max_update_norm(state.descriptor), model.layout.num_trainable) if noise else None,
            workers=fed.workers,
        )
    finally:
        for path in written:
            path.unlink(missing_ok=True)
    judged = {names[id]: judgement for id, judgement in opened.judged.items()}
    reweighted = (
        len({state.descriptor.discount(id) / weights[names[id]] for id in get_contributors(state) if weights}) > 1
    )
    notices = (*opened.notices, STALENESS_CAPPED) if reweighted else opened.notices
    return judged, step, noise.release(noise.clip_norm) if noise else None, notices


def _given_back(weights: Mapping[str, int], state: SumState, names: Mapping[bytes, str]) -> float:
    """By how much a mean is longer than its sum says, since some updates weigh less in it than for their age, so that
    none stands out: the step is as long as that of the buffer, and only divided more evenly."""
    session = state.descriptor
    if not session.staleness:
        return 1.0
    summed = get_contributors(state)
    return sum(weights[names[site]] for site in summed) / (sum(map(session.discount, summed)) * FRESH_WEIGHT)


def list_available(fed: Federation, run: Run, number: int) -> list[str]:
    """The connected sites that can be asked in a round."""
    available = fed.available(run.plan.task)
    if run.plan.protection == "none":
        return available
    return filter_eligible(fed, run, available, find_exclusions(fed, run, number))


def filter_eligible(fed: Federation, run: Run, available: Collection[str], out: Exclusions) -> list[str]:
    """Those of the available sites that can be in a secure sum: the roster has their keys, and they do not sit out."""
    known = set(list_roster_sites(fed))
    if members := _members(fed, run):
        known &= {fed.registry.find_signer(id) for id in members}
    return sorted(set(available) & known - out.all)


def list_roster_sites(fed: Federation) -> list[str]:
    """The active sites whose keys the latest roster has."""
    roster = fed.rosters.latest()
    known = set(roster.by_id if roster else ())
    return [site for site, key in fed.registry.signing_keys().items() if site_id(key) in known]


def _members(fed: Federation, run: Run) -> tuple[bytes, ...]:
    """Whom groups that are fixed for a run were drawn from in its first round; empty for other runs, and before it."""
    fixed = run.plan.protection == "groups" and run.plan.secure.regroup == "run"
    return fed.secagg.first_participants(run.id) if fixed else ()


def describe_ineligible(fed: Federation, out: Exclusions) -> str:
    """Which sites do not count as connected for a secure sum, to be said after how many do."""
    if fed.rosters.latest() is None:
        return "; no roster names any: an operator signs one with 'foedus roster sign'"
    spoilers, resting = ", ".join(sorted(out.spoilers)), ", ".join(sorted(out.resting))
    return (
        " that the roster names"
        + (f"; shares of {spoilers} did not open" if spoilers else "")
        + (f"; {resting} rest, since what they have sent of this model was summed before" if resting else "")
    )


def _open(fed: Federation, run: Run, round: Round, work: Work) -> SecAggSession:
    roster = fed.rosters.latest()
    keys = fed.registry.signing_keys()
    cohort = [part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)]
    if gone := sorted(set(cohort) - keys.keys()):
        raise ConfigError(f"{', '.join(gone)} left the federation before the secure sum began")
    assert roster is not None  # noqa: S101  (the cohort was chosen from those that it names)
    ids = _members(fed, run) or tuple(site_id(keys[site]) for site in cohort)
    order, plan = build_assignment(fed, run, round, Phase.TRAIN), run.plan
    if len(cohort) < plan.cohort.sites_needed and plan.buffer is None:
        plan = reduce_plan(fed, run, round.base_sha256, find_exclusions(fed, run, round.number))
    weights = weigh_by_staleness(fed, run, round)
    staleness = {site_id(keys[site]): weights[site] for site in cohort if weights}
    connected = filter(None, map(fed.sessions.get, cohort))
    outdated = [live.site for live in connected if live.hello.secagg_version < FIXED_POINT_VERSION]
    descriptor = build_descriptor(plan, round, order, fed.layout(round.base_sha256), roster, ids, staleness, outdated)
    return fed.secagg.open(work, round.attempt, descriptor, roster)


def _ask(fed: Federation, run: Run, round: Round) -> None:
    """The assignment to whoever has not sent an update: training goes on beside the exchange of keys."""
    order = build_assignment(fed, run, round, Phase.TRAIN)
    for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN):
        if part.verdict is Verdict.ASKED:
            fed.sessions.send(part.site, order)


async def _answers(fed: Federation, run: Run, round: Round, work: Work, session: SecAggSession) -> None:
    """Wait until all that are asked have answered, or the phase is over: training, and what is answered with files or
    about files, while progress is seen; the other phases for so long and no longer."""
    cohort = run.plan.cohort
    trains = session.state.phase is (SumPhase.DEALS if uses_shares(session.state) else SumPhase.MASKED)
    moves = trains or (is_out_of_band(session.descriptor) and session.state.phase in (SumPhase.PRODUCTS, SumPhase.SUMS))
    await collect_phase(
        fed,
        work,
        session,
        fed.participations.in_phase(run.id, round.number, Phase.TRAIN),
        silence_seconds=cohort.deadline_seconds,
        seconds=cohort.round_seconds or float("inf") if moves else cohort.deadline_seconds,
        enough=_enough(round, session) if trains else None,
    )
    require_no_repeat_refused(fed, round)
    if trains:
        require_no_strict_site_exposed(fed, round, fed.secagg.current(work).masked)


def _enough(round: Round, session: SecAggSession) -> int:
    """How many masked updates close a round early: as many as are wanted, and as acknowledge them and open the sum
    even if some of them leave."""
    state, terms = session.state, session.descriptor
    if not isinstance(state, MaskingServer):
        return terms.num_sites  # whoever is missing may cost a group, or an answer about sketches
    session_needs = max(terms.needed_survivors, terms.needed_acks, state.threshold)
    return max(round.target, session_needs + terms.dropouts)


def _let_go(fed: Federation, work: Work, session: SecAggSession) -> None:
    """Tell those that the session goes on without, and record it, unless that was done before a restart."""
    stays, masked = {session.names[id] for id in session.outgoing}, session.masked
    for part in fed.participations.in_phase(work.run, work.round, Phase.TRAIN):
        if part.verdict is not Verdict.ASKED or part.site in stays - masked:
            continue
        if part.site in masked:  # a crash came between its update and the record of that
            fed.participations.settle(work, part.site, Verdict.ACCEPTED)
            continue
        reason = f"the secure sum of round {work.round} goes on without an answer"
        fed.participations.settle(work, part.site, Verdict.ABSENT, reason=reason)
        fed.metrics.count_update(Verdict.ABSENT)
        fed.sessions.send(part.site, Release(work, Outcome.LATE, reason))
