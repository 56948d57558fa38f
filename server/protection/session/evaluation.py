"""Secure aggregation ("pooling") of evaluation metrics, with the masked integer sums of federated analytics.

Sites first evaluate, keep the result and report that they are ready. One session among the ready sites then sums the
results, with their counts if every ready site offers the same layout. The session is recorded message by message, so a
restarted server continues it. Sites that add noise of their own choice join it only if the others are too few.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

from ....errors import ConfigError, SecureSumFailed
from ....planning.outline import choose_metrics_parameters
from ....privacy.evaluation import WITH_COUNTS, session_fields
from ....privacy.secagg.crypto.signing import site_id
from ....privacy.secagg.server.unmasking import recover_masks, unmask_sum
from ....protos.config_digest import evaluation_sha256
from ....protos.messages import Outcome, Phase, Question, Release, Work
from ...federation import Federation
from ...monitoring.notice_sources.private_metrics import describe_mixed
from ...notices import record_notice
from ...rounds.assignments import build_assignment
from ...rounds.evaluation_retries import is_awaited
from ...rounds.pooling.answers import choose_sum_layout, decode_sum
from ...rounds.pooling.outcome import EvaluationOutcome, combine_sum
from ...rounds.pooling.private import read_choices
from ...rounds.retries import wait_to_retry
from ...rounds.shortfall import diagnose
from ...rounds.site_states import list_required
from ...secagg_state.sessions import SecAggSession
from ...storage.records import ALIVE, Notice, Participation, Round, Run, Verdict
from .descriptor import build_integer_descriptor
from .phases import collect_phase, run_phases
from .site_limits import raise_colluders

MAX_ATTEMPTS = 2


async def pool_metrics(fed: Federation, run: Run, round: Round) -> EvaluationOutcome:
    """Return the metrics of the ready sites. If aggregation fails, record a warning and return no metrics."""
    try:
        return await _aggregate(fed, run, round)
    except (SecureSumFailed, ConfigError) as error:
        text = f"No evaluation metrics, because their secure aggregation failed: {error}"
        record_notice(fed, run.id, Notice("evaluation_not_pooled", text), round.number)
        return combine_sum(run.plan, round.number, None, ())


def close_session(fed: Federation, evaluation: Work) -> None:
    """Erase an evaluation's session, if it has one, at the server and the sites."""
    work = evaluation.pooling
    if (session := fed.secagg.find(work)) is not None:
        fed.secagg.forget(work.run, work.round)
        for site in session.names.values():
            fed.sessions.send(site, Release(work, Outcome.COUNTED))


def list_open_requests(fed: Federation, site: str) -> Iterator[Question]:
    """Yield the requests that a reconnecting site needs to continue its open sessions."""
    for run in fed.runs.all(ALIVE):
        for round in fed.rounds.list_committed(run.id) if run.plan.evaluation.is_pooled else ():
            work = Work(run.id, round.number, Phase.EVALUATE).pooling
            if (session := fed.secagg.find(work)) is not None and session.id_of(site) is not None:
                yield _build_request(work, session)


async def _aggregate(fed: Federation, run: Run, round: Round) -> EvaluationOutcome:
    evaluation = Work(run.id, round.number, Phase.EVALUATE)
    work = evaluation.pooling
    session = fed.secagg.find(work) or _open_session(fed, run, round, work, attempt=1)
    while True:
        silent: set[str] = set()
        try:
            session = await _run_phases(fed, run, round, session, silent)
            break
        except SecureSumFailed as error:  # nothing was unmasked, so the remaining sites may try again
            if session.attempt >= MAX_ATTEMPTS:
                raise
            blamed = {session.names[id] for id in error.blamed}
            _exclude(fed, evaluation, {part.site for part in _list_answers(fed, round)} & (silent | blamed))
            session = _open_session(fed, run, round, work, session.attempt + 1)
    rows, state = fed.secagg.list_masked_vectors(work), session.state.snapshot()
    total = await asyncio.to_thread(lambda: unmask_sum(state.descriptor, recover_masks(state), rows))
    answers = _list_answers(fed, round)
    left_out = read_choices(run.plan, answers).keys() - session.names.values()
    _exclude(fed, evaluation, {part.site for part in answers} - session.masked - left_out)
    summed = [part for part in answers if part.site in session.masked]
    outcome = decode_sum(run.plan, round.number, total.sum_D, summed, has_counts=_has_counts(session))
    if not left_out:
        return outcome
    return replace(outcome, notices=(*outcome.notices, describe_mixed(run.plan, left_out)))


async def _run_phases(
    fed: Federation, run: Run, round: Round, session: SecAggSession, silent: set[str]
) -> SecAggSession:
    """Run one attempt through its last phase, adding the sites that miss a phase to ``silent``."""
    work, seconds = Work(run.id, round.number, Phase.EVALUATE).pooling, run.plan.cohort.deadline_seconds
    for site in session.names.values():
        fed.sessions.send(site, _build_request(work, session))

    async def wait(session: SecAggSession) -> None:
        while True:
            asked = fed.participations.in_phase(run.id, round.number, Phase.EVALUATE)
            decision = await collect_phase(fed, work, session, asked, silence_seconds=seconds, seconds=seconds)
            awaited = decision.silent & list_required(fed, run, Phase.EVALUATE)
            if not awaited or not is_awaited(run, round):
                break
            if not await wait_to_retry(fed, run, round, diagnose(fed, (), awaited, spare=0)):
                break
            session = fed.secagg.current(work)
        silent.update(fed.secagg.current(work).waiting)

    return await run_phases(fed, work, let_go=lambda _: None, answers=wait)


def _exclude(fed: Federation, evaluation: Work, sites: set[str]) -> None:
    reason = "not included in the secure aggregation of the metrics"
    for site in sorted(sites):
        fed.participations.settle(evaluation, site, Verdict.ABSENT, reason=reason)
        fed.sessions.send(site, Release(evaluation.pooling, Outcome.LATE, reason))


def _list_answers(fed: Federation, round: Round) -> list[Participation]:
    parts = fed.participations.in_phase(round.run, round.number, Phase.EVALUATE)
    return [part for part in parts if part.verdict is Verdict.ACCEPTED]


def _has_counts(session: SecAggSession) -> bool:
    return session.descriptor.config_digest != session.descriptor.model_digest  # see ``session_fields``


def _build_request(work: Work, session: SecAggSession) -> Question:
    request = session.descriptor.model_digest.hex() + (WITH_COUNTS if _has_counts(session) else "")
    return Question(work, request, session.descriptor.num_sites)


def _open_session(fed: Federation, run: Run, round: Round, work: Work, attempt: int) -> SecAggSession:
    """Open a session among the sites with exact results or, if they are too few, among all that are ready."""
    answers = _list_answers(fed, round)
    private = read_choices(run.plan, answers)
    exact = [part for part in answers if part.site not in private]
    if private and exact:
        with suppress(ConfigError):
            return _open_among(fed, run, round, work, attempt, exact)
    return _open_among(fed, run, round, work, attempt, answers)


def _open_among(
    fed: Federation, run: Run, round: Round, work: Work, attempt: int, answers: Sequence[Participation]
) -> SecAggSession:
    plan, roster, keys = run.plan, fed.rosters.latest(), fed.registry.signing_keys()
    if roster is None:
        raise ConfigError("there is no roster (signed list of site keys)", hint="sign one with 'foedus roster sign'")
    sites = {part.site for part in answers}
    ready = {site_id(keys[site]) for site in sites & keys.keys()} & roster.by_id.keys()
    plan = raise_colluders(fed, run, plan, sites, roster, len(ready))
    colluders, masking = choose_metrics_parameters(plan, len(ready))
    request_sha256 = evaluation_sha256(build_assignment(fed, run, round, Phase.EVALUATE))
    layout, lacking = choose_sum_layout(plan, answers)
    fields = session_fields(plan.evaluation.pooled_metrics, request_sha256, None if lacking else layout)
    descriptor = build_integer_descriptor(
        work, attempt, roster, ready, masking, colluders, masking.min_survivors, plan.cohort.deadline_seconds, fields
    )
    return fed.secagg.open(work, attempt, descriptor, roster)
