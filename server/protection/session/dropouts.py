"""Waiting for missing sites within a secure aggregation session, instead of starting another attempt.

A new attempt makes every site upload again and is charged again under distributed DP. A session that stays open has
neither cost: the missing site continues as after a reconnection.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from ....privacy.secagg.server.state_machine import MaskingPhase
from ....protos.messages import Phase, Work
from ...federation import Federation
from ...rounds.membership import are_dispensable
from ...rounds.retries import wait_to_retry
from ...rounds.shortfall import Shortfall, diagnose
from ...rounds.site_states import list_required
from ...secagg_state.sessions import SecAggSession
from ...storage.records import Participation, Round, Run, Verdict

_BEFORE_UPLOAD = (MaskingPhase.KEYS, MaskingPhase.SHARES, MaskingPhase.READY, MaskingPhase.VOTES)


def is_upload_phase(session: SecAggSession) -> bool:
    """Return whether the session is collecting the masked updates."""
    return session.state.phase is MaskingPhase.MASKED


def is_past_upload(session: SecAggSession) -> bool:
    """Return whether the session has collected the updates."""
    return not is_upload_phase(session) and session.state.phase not in _BEFORE_UPLOAD


def count_required_sites(session: SecAggSession) -> int:
    """Return the number of sites without whose updates the session cannot finish."""
    return max(session.descriptor.needed_survivors, session.descriptor.needed_acks)


def allows_new_attempt(session: SecAggSession) -> bool:
    """Return whether the sites would join another attempt in place of this session."""
    # A sparse graph allows no attempt after masking.
    return not session.state.revealing and not (session.masked and session.descriptor.degree)


async def wait_for_dropouts(
    fed: Federation, run: Run, round: Round, session: SecAggSession, silent: Collection[str], eligible: Collection[str]
) -> bool:
    """Wait until the sites that the current phase lacks should be asked again, and reset their refusals.

    Args:
        silent: The sites that timed out in this phase.
        eligible: The connected sites from which a new attempt could be sampled.

    Returns:
        False at once if the session should not wait.
    """
    if run.plan.limits_attempts:
        return False
    work, active = Work(run.id, round.number, Phase.TRAIN), fed.registry.active_sites()
    parts = [
        part if part.site in silent else _attach_refusal(fed, work, part)
        for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        if part.site in session.waiting
    ]
    gone = {
        part.site
        for part in parts
        if part.site not in active
        or part.verdict in (Verdict.ABSENT, Verdict.REJECTED, Verdict.LATE)
        or (part.verdict, part.code) == (Verdict.REFUSED, "SecureSumFailed")  # it has left the session
    }
    spare = len(parts) if is_past_upload(session) else len(session.outgoing) - count_required_sites(session) - len(gone)
    shortfall = diagnose(fed, [part for part in parts if part.site not in gone], {*silent} - gone, spare=spare)
    if not shortfall.recoverable or _can_replace(fed, run, round, session, shortfall, eligible):
        return False
    if not await wait_to_retry(fed, run, round, shortfall):
        return False
    for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN):
        if part.verdict is Verdict.REFUSED and part.site in shortfall.temporary:
            fed.participations.settle(work, part.site, Verdict.ASKED)
    return True


def _attach_refusal(fed: Federation, work: Work, part: Participation) -> Participation:
    """Return the participation as refused if the site has refused a phase after its upload."""
    refusal = fed.refusals.get(part.site)
    if part.verdict is not Verdict.ACCEPTED or refusal is None or refusal.work != work:
        return part
    return replace(
        part, verdict=Verdict.REFUSED, code=refusal.code, reason=refusal.reason, objections=refusal.objections
    )


def _can_replace(
    fed: Federation, run: Run, round: Round, session: SecAggSession, shortfall: Shortfall, eligible: Collection[str]
) -> bool:
    """Return whether a new attempt is allowed and can start at once without the missing sites."""
    if not allows_new_attempt(session) or run.plan.aggregator.reference in shortfall.sites:
        return False
    if list_required(fed, run) & shortfall.temporary.keys():
        return False
    others, cohort = {*eligible} - shortfall.sites.keys(), run.plan.cohort
    if round.opened_with is not None and round.opened_with.quorum != cohort.quorum:  # the quorum was amended
        return len(others) >= run.plan.fewest_updates and len(eligible) >= cohort.sites_needed
    if run.plan.buffer is not None:
        return len(others) >= round.quorum
    are_left_out = len(others) == len(eligible) or are_dispensable(fed, run, shortfall)
    return len(others) >= (run.plan.cohort.sites_needed if are_left_out else round.target)


def leave_session(run: Run, session: SecAggSession, involved: set[str]) -> tuple[set[str], bool]:
    """Return the removed sites that drop out of a session, and whether a new attempt replaces it."""
    if is_past_upload(session):
        return set(), False
    leaving = involved - session.masked
    remaining = {session.names[id] for id in session.outgoing} - leaving
    if not leaving or len(remaining) >= count_required_sites(session):
        return leaving, False
    if not allows_new_attempt(session):  # the round can finish only with these sites
        return set(), False
    if session.masked and run.plan.noises_sum:  # the session fails by itself, and reports the extra charge
        return leaving, False
    return involved, True
