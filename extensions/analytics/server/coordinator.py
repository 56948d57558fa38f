"""Execution of one sum of a query: select the sites, run secure aggregation and decode the result.

All progress is stored, so a restarted server continues with identical messages. An attempt that fails before unmasking
is retried once, with fresh keys and the sites connected then. There is no retry once shares may have been revealed.
"""

from __future__ import annotations

import asyncio

from ....errors import ConfigError, PolicyRefused, SecureSumFailed
from ....privacy.secagg.crypto.signing import site_id
from ....privacy.secagg.server.unmasking import UnmaskedSum, recover_masks, unmask_sum
from ....protos.messages import Outcome, Release, Work
from ....protos.objections import NEW_COHORT
from ....server.federation import Federation
from ....server.protection.session.phases import collect_phase, run_phases
from ....server.protection.session.queries import build_query_request
from ....server.protection.session.site_limits import count_assumed_colluders
from ....server.rounds.shortfall import format_reasons
from ....server.secagg_state.sessions import SecAggSession
from ....server.storage.queries import StoredQuery
from ....server.storage.records import Verdict
from ..query import Query
from ..sessions import decode_answers
from ..steps import add_units_step
from .attempts import open_attempt
from .descriptor import build_query_descriptor

MAX_ATTEMPTS = 2
NOT_INCLUDED = "the query was answered without this site"


async def answer_query(fed: Federation, stored: StoredQuery) -> StoredQuery:
    """Run a query with questions and store its result. Raises the errors of ``compute_sum`` and ``decode_answers``."""
    session, opened = await compute_sum(fed, stored, stored.query)
    query = stored.query
    if step_json := fed.queries.find(stored.id).step_json:
        query = Query.model_validate_json(step_json)
    answers = await asyncio.to_thread(decode_answers, query, session.descriptor, opened)
    names = session.masked
    asked = [asked.site for asked in fed.queries.asked(stored.id)]
    verdicts = {site: Verdict.ACCEPTED if site in names else Verdict.ABSENT for site in asked}
    return fed.queries.answer(stored.id, answers, verdicts)


async def compute_sum(fed: Federation, stored: StoredQuery, query: Query) -> tuple[SecAggSession, UnmaskedSum]:
    """Run the current sum of a stored query. ``query`` is that query, with its current step if it has analyses.

    Raises:
        TooFewSites: Too few sites are connected, or too many refused.
        SecureSumFailed, ConfigError: The second attempt failed, or the revealed shares do not unmask the sum.
        PolicyRefused: Sites have not consented to this set of sites, so no other sum of the query can succeed.
        RunStateError: The query has already ended.
    """
    if not stored.attempt:
        stored = await open_attempt(fed, stored)
    while True:
        try:
            session = await _run_session(fed, stored, query)
            break
        except (SecureSumFailed, ConfigError) as error:
            if isinstance(error, SecureSumFailed) and error.blamed:
                fed.secagg.blame(stored.work, error.blamed)
            _require_consent(fed, stored)
            if stored.attempt >= MAX_ATTEMPTS:
                raise
            fed.feed.publish("query_tried_again", run=stored.id, detail=str(error))
            stored = await open_attempt(fed, stored)
    return session, await _unmask(fed, stored.work, session)


def _require_consent(fed: Federation, stored: StoredQuery) -> None:
    refusals = {
        asked.site: f"{asked.code}: {asked.reason}"
        for asked in fed.queries.asked(stored.id)
        if any(one.rule == NEW_COHORT for one in asked.objections)
    }
    if not refusals:
        return
    message = f"a new set of sites needs the consent of {format_reasons(refusals)}"
    others = {one.site: one.reason for one in fed.queries.asked(stored.id) if one.verdict is Verdict.ABSENT}
    if others:
        message += f"; the query lacks {format_reasons(others)}"
    raise PolicyRefused(message, hint="submit it again once they have approved, or ask the same sites as before")


async def _run_session(fed: Federation, stored: StoredQuery, query: Query) -> SecAggSession:
    work = stored.work
    session = fed.secagg.find(work)
    if session is None or session.attempt != stored.attempt:
        if query.questions:
            stored, query = _choose_step(fed, stored)
        session = _open_session(fed, stored, query)
    request, seconds, masked = build_query_request(stored, session), query.deadline_seconds, session.masked
    for asked in fed.queries.asked(stored.id):
        if asked.verdict is Verdict.ASKED and asked.site not in masked:
            fed.sessions.send(asked.site, request)
    return await run_phases(
        fed,
        work,
        # A fixed cohort has no dropouts, and only its first sum enters the audit log.
        let_go=lambda session: None if stored.cohort else _release_dropouts(fed, work, session),
        answers=lambda session: collect_phase(
            fed, work, session, fed.queries.asked(work.run), silence_seconds=seconds, seconds=seconds
        ),
    )


def _choose_step(fed: Federation, stored: StoredQuery) -> tuple[StoredQuery, Query]:
    """Store whether a new attempt at questions compares the sites' units, and return the query that it sends."""
    query = add_units_step(stored.query)
    step_json = query.model_dump_json() if query.has_units_step else ""
    if step_json != stored.step_json:
        stored = fed.queries.begin_steps(stored.id, step_json)
    return stored, query


def _open_session(fed: Federation, stored: StoredQuery, query: Query) -> SecAggSession:
    roster, keys = fed.rosters.latest(), fed.registry.signing_keys()
    cohort = stored.cohort or [asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.ASKED]
    if gone := sorted(set(cohort) - keys.keys()):
        raise ConfigError(f"{', '.join(gone)} left the federation before the query was sent")
    assert roster is not None  # noqa: S101  (the cohort was chosen from the roster)
    participants = tuple(site_id(keys[site]) for site in cohort)
    assumed = count_assumed_colluders(fed, cohort, roster, len(cohort))
    descriptor = build_query_descriptor(
        query, stored.work, stored.attempt, roster, participants, assumed, needs_all=bool(stored.cohort)
    )
    return fed.secagg.open(stored.work, stored.attempt, descriptor, roster)


def _release_dropouts(fed: Federation, work: Work, session: SecAggSession) -> None:
    """Record which masked vectors have arrived, and notify the sites that have dropped out."""
    remaining, masked = {session.names[id] for id in session.outgoing}, session.masked
    for asked in fed.queries.asked(work.run):
        if asked.verdict is Verdict.ASKED and asked.site in masked:
            fed.queries.settle(work.run, asked.site, Verdict.ACCEPTED)
        elif asked.verdict is Verdict.ASKED and asked.site not in remaining:
            fed.queries.settle(work.run, asked.site, Verdict.ABSENT, reason=NOT_INCLUDED)
            fed.sessions.send(asked.site, Release(work, Outcome.LATE, NOT_INCLUDED))


async def _unmask(fed: Federation, work: Work, session: SecAggSession) -> UnmaskedSum:
    rows, state = fed.secagg.list_masked_vectors(work), session.state.snapshot()

    def unmask() -> UnmaskedSum:
        return unmask_sum(state.descriptor, recover_masks(state), rows)

    return await asyncio.to_thread(unmask)
