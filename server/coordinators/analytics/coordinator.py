"""Execution of one query: select the sites, run secure aggregation and decode the result.

All progress is stored, so a restarted server continues with identical messages. An attempt that fails before unmasking
is retried once, with fresh keys and the sites connected then. There is no retry once shares may have been revealed.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial

from ....errors import ConfigError, SecureSumFailed, TooFewSites
from ....privacy.analytics.answer import Answers
from ....privacy.analytics.sessions import decode_answers
from ....privacy.secagg.crypto.signing import site_id
from ....privacy.secagg.parameters.colluders import MIN_HONEST
from ....privacy.secagg.server.state_machine import MaskingServer
from ....privacy.secagg.server.unmasking import recover_masks, unmask_sum
from ....protos.messages import Outcome, Release, Work
from ...federation import Federation
from ...protection.session.phases import collect_phase, run_phases
from ...protection.session.sessions import SecAggSession
from ...protection.session.site_limits import count_assumed_colluders
from ...protection.session.state import snapshot_state
from ...rounds.assignments import make_query_work
from ...rounds.shortfall import describe_silence
from ...storage.queries import StoredQuery
from ...storage.records import Verdict
from .approvals import wait_for_approvals
from .assignments import build_query_request
from .descriptor import build_query_descriptor, count_required_sites

MAX_ATTEMPTS = 2
GATHER_SECONDS = 5.0  # the wait for disconnected sites when enough others are connected
NOT_INCLUDED = "the query was answered without this site"
OLDER_RULES = (
    "older foedus at this site: it matches categories and person IDs by exact spelling, "
    "and counts a cell of spaces as a value"
)


async def answer_query(fed: Federation, id: str) -> StoredQuery:
    """Run a query and store its result.

    Raises:
        TooFewSites: Too few sites are connected, or too many refused.
        SecureSumFailed, ConfigError: The second attempt failed, or the revealed shares do not unmask the sum.
        RunStateError: The query has already ended.
    """
    stored, work = fed.queries.find(id), make_query_work(id)
    if not stored.attempt:
        stored = await _open_attempt(fed, stored, work)
    while True:
        try:
            session = await _run_session(fed, stored, work)
            break
        except (SecureSumFailed, ConfigError) as error:
            if isinstance(error, SecureSumFailed) and error.blamed:
                fed.secagg.blame(work, error.blamed)
            if stored.attempt >= MAX_ATTEMPTS:
                raise
            fed.feed.publish("query_tried_again", run=id, detail=str(error))
            stored = await _open_attempt(fed, stored, work)
    answers = await _unmask_answers(fed, stored, work, session)
    names = session.masked
    asked = [asked.site for asked in fed.queries.asked(id)]
    verdicts = {site: Verdict.ACCEPTED if site in names else Verdict.ABSENT for site in asked}
    return fed.queries.answer(id, answers, verdicts)


async def _open_attempt(fed: Federation, stored: StoredQuery, work: Work) -> StoredQuery:
    """Record a new attempt with every site that can answer, and name the others."""
    list_sites = partial(_list_eligible, fed, stored, work)
    await wait_for_approvals(fed, stored, list_sites)
    ready = await _wait_for_sites(fed, stored, work)
    while await wait_for_approvals(fed, stored, list_sites):  # a site that has just connected may need one too
        ready = await _wait_for_sites(fed, stored, work)
    named = stored.query.sites
    missing = (fed.registry.active_sites() - fed.registry.hosts() if named is None else set(named)) - {*ready}
    absent = describe_silence(fed, {site for site in missing if fed.sessions.get(site) is None})
    unlisted = missing - {*absent, *_list_eligible(fed, stored, work), *fed.secagg.list_blamed(work)}
    absent |= dict.fromkeys(unlisted, "not in the roster, or without records")  # a refusal keeps its own reason
    return fed.queries.open_attempt(stored.id, ready, sorted(absent.items()))


async def _wait_for_sites(fed: Federation, stored: StoredQuery, work: Work) -> list[str]:
    """Return the eligible connected sites. Once they are enough, wait only briefly for the rest."""
    started, deadline = fed.clock.monotonic(), stored.query.deadline_seconds
    while True:
        wanted = _list_eligible(fed, stored, work)
        ready = [site for site in wanted if (live := fed.sessions.get(site)) is not None and not live.closing]
        enough = len(ready) >= count_required_sites(stored.query, len(ready))
        waited = fed.clock.monotonic() - started
        left = min(GATHER_SECONDS, deadline) - waited if enough else deadline - waited
        possible = len(wanted) >= count_required_sites(stored.query, len(wanted))
        if not possible or left <= 0 or len(ready) == len(wanted):
            if enough:
                return ready
            raise _make_shortage_error(fed, stored, len(ready))
        with suppress(TimeoutError):
            async with asyncio.timeout(left):
                await fed.sessions.wait_for_change()
                await fed.sessions.wait_to_scan(len(wanted))


def _list_eligible(fed: Federation, stored: StoredQuery, work: Work) -> list[str]:
    """Return the active sites in the roster, except hosts without data and those that refused or sent bad shares."""
    roster = fed.rosters.latest()
    known = roster.by_id if roster else {}
    refused = {asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.REFUSED}
    excluded = fed.secagg.list_blamed(work) | refused | fed.registry.hosts()
    keys = fed.registry.signing_keys()
    wanted = keys.keys() if stored.query.sites is None else keys.keys() & set(stored.query.sites)
    return sorted(site for site in wanted - excluded if site_id(keys[site]) in known)


def _make_shortage_error(fed: Federation, stored: StoredQuery, number: int) -> TooFewSites:
    if fed.rosters.latest() is None:
        return TooFewSites(
            "there is no roster (signed list of site keys), which analytics queries need",
            hint="sign one with 'foedus roster sign'",
        )
    refused = [asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.REFUSED]
    needed = count_required_sites(stored.query, number)
    message = f"{number} connected sites in the roster can answer, expected at least {needed}"
    if refused:
        message += f"; {', '.join(refused)} refused"
    elif number >= MIN_HONEST and stored.query.sites is None:
        fits = count_required_sites(stored.query.model_copy(update={"min_sites": number}), number) <= number
        colluders = "" if fits else f" and colluders = {number - MIN_HONEST}"
        message += f"; to ask only these, set min_sites = {number}{colluders} in the query"
    return TooFewSites(message)


async def _run_session(fed: Federation, stored: StoredQuery, work: Work) -> SecAggSession:
    session = fed.secagg.find(work)
    if session is None or session.attempt != stored.attempt:
        session = _open_session(fed, stored, work)
    request, seconds = build_query_request(stored, session), stored.query.deadline_seconds
    for asked in fed.queries.asked(stored.id):
        if asked.verdict is Verdict.ASKED:
            fed.sessions.send(asked.site, request)
    return await run_phases(
        fed,
        work,
        let_go=lambda session: _release_dropouts(fed, work, session),
        answers=lambda session: collect_phase(
            fed, work, session, fed.queries.asked(work.run), silence_seconds=seconds, seconds=seconds
        ),
    )


def _open_session(fed: Federation, stored: StoredQuery, work: Work) -> SecAggSession:
    roster, keys = fed.rosters.latest(), fed.registry.signing_keys()
    cohort = [asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.ASKED]
    if gone := sorted(set(cohort) - keys.keys()):
        raise ConfigError(f"{', '.join(gone)} left the federation before the query was sent")
    assert roster is not None  # noqa: S101  (the cohort was chosen from the roster)
    participants = tuple(site_id(keys[site]) for site in cohort)
    assumed = count_assumed_colluders(fed, cohort, roster, len(cohort))
    descriptor = build_query_descriptor(stored.query, work, stored.attempt, roster, participants, assumed)
    return fed.secagg.open(work, stored.attempt, descriptor, roster)


def _release_dropouts(fed: Federation, work: Work, session: SecAggSession) -> None:
    """Record which masked vectors have arrived, and notify the sites that have dropped out."""
    remaining, masked = {session.names[id] for id in session.outgoing}, session.masked
    for asked in fed.queries.asked(work.run):
        if asked.verdict is Verdict.ASKED and asked.site in masked:
            fed.queries.settle(work.run, asked.site, Verdict.ACCEPTED, reason=_describe_rules(fed, asked.site))
        elif asked.verdict is Verdict.ASKED and asked.site not in remaining:
            fed.queries.settle(work.run, asked.site, Verdict.ABSENT, reason=NOT_INCLUDED)
            fed.sessions.send(asked.site, Release(work, Outcome.LATE, NOT_INCLUDED))


def _describe_rules(fed: Federation, site: str) -> str:
    """Return a caveat for an older site, which does not normalise table values and sends no ``secagg_version``."""
    live = fed.sessions.get(site)
    return OLDER_RULES if live is not None and not live.hello.secagg_version else ""


async def _unmask_answers(fed: Federation, stored: StoredQuery, work: Work, session: SecAggSession) -> Answers:
    rows, state = fed.secagg.list_masked_vectors(work), snapshot_state(session.state)

    def unmask() -> Answers:
        assert isinstance(state, MaskingServer)  # noqa: S101  (counters are summed under masks)
        masks = recover_masks(state)
        return decode_answers(stored.query, state.descriptor, unmask_sum(state.descriptor, masks, rows))

    return await asyncio.to_thread(unmask)
