"""One query: whom to ask, the phases of its secure sum, the answer.

What is reached is in the records alone, so that a server that was killed goes on with the same bytes. An attempt that
fails before anything was revealed is made once more, with fresh keys and whoever is there then. Once sites may have
given shares away there is no other attempt.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

from ...errors import ConfigError, SecureSumFailed, TooFewSites
from ...privacy.analytics.answer import Answers
from ...privacy.analytics.sessions import decode_answers
from ...privacy.secagg.crypto.signing import site_id
from ...privacy.secagg.server.state_machine import MaskingServer
from ...privacy.secagg.server.unmasking import recover_masks, unmask_sum
from ...protos.messages import Outcome, Release, Work
from ..federation import Federation
from ..rounds.assignments import make_query_work
from ..rounds.secagg_phases import collect_phase, run_phases
from ..secagg.sessions import SecAggSession
from ..secagg.state import snapshot_state
from ..storage.queries import StoredQuery
from ..storage.records import Verdict
from .assignments import build_query_request
from .descriptor import count_required_sites, describe_query

MAX_ATTEMPTS = 2
GATHER_SECONDS = 5.0  # how long sites that are not connected are waited for, where those that are would do
NOT_INCLUDED = "the answer was given without this site"
OLDER_RULES = (
    "older foedus: matches categories and person IDs by exact spelling, and counts a cell of spaces as a value"
)


async def answer_query(fed: Federation, id: str) -> StoredQuery:
    """Put a query to the sites and record the answer.

    Raises:
        TooFewSites: too few sites are there, or too many have refused.
        SecureSumFailed, ConfigError: the second attempt has failed, or shares were given away and open no sum.
        RunStateError: it has ended meanwhile.
    """
    stored, work = fed.queries.find(id), make_query_work(id)
    if not stored.attempt:
        stored = await _begin(fed, stored, work)
    while True:
        try:
            session = await _led(fed, stored, work)
            break
        except (SecureSumFailed, ConfigError) as error:
            if isinstance(error, SecureSumFailed) and error.blamed:
                fed.secagg.blame(work, error.blamed)
            if stored.attempt >= MAX_ATTEMPTS:
                raise
            fed.feed.publish("query_tried_again", run=id, detail=str(error))
            stored = await _begin(fed, stored, work)
    found = await _opened(fed, stored, work, session)
    names = session.masked
    asked = [asked.site for asked in fed.queries.asked(id)]
    verdicts = {site: Verdict.ACCEPTED if site in names else Verdict.ABSENT for site in asked}
    return fed.queries.answer(id, found, verdicts)


async def _begin(fed: Federation, stored: StoredQuery, work: Work) -> StoredQuery:
    """The next attempt, with every site that can answer; recorded."""
    return fed.queries.open_attempt(stored.id, await _gathered(fed, stored, work))


async def _gathered(fed: Federation, stored: StoredQuery, work: Work) -> list[str]:
    """The connected sites that may be asked. If they would do, the others are waited for only a moment."""
    begun, deadline = fed.clock.monotonic(), stored.query.deadline_seconds
    while True:
        wanted = _eligible(fed, stored, work)
        ready = [site for site in wanted if (live := fed.sessions.get(site)) is not None and not live.closing]
        enough = len(ready) >= count_required_sites(stored.query, len(ready))
        waited = fed.clock.monotonic() - begun
        left = min(GATHER_SECONDS, deadline) - waited if enough else deadline - waited
        possible = len(wanted) >= count_required_sites(stored.query, len(wanted))
        if not possible or left <= 0 or len(ready) == len(wanted):
            if enough:
                return ready
            raise _too_few(fed, stored, len(ready))
        with suppress(TimeoutError):
            async with asyncio.timeout(left):
                await fed.sessions.wait_for_change()


def _eligible(fed: Federation, stored: StoredQuery, work: Work) -> list[str]:
    """The active sites in the roster, but those that have refused, and those whose shares did not open before."""
    roster = fed.rosters.latest()
    known = roster.by_id if roster else {}
    refused = {asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.REFUSED}
    out = fed.secagg.list_blamed(work) | refused
    return sorted(
        site for site, key in fed.registry.signing_keys().items() if site_id(key) in known and site not in out
    )


def _too_few(fed: Federation, stored: StoredQuery, number: int) -> TooFewSites:
    if fed.rosters.latest() is None:
        return TooFewSites("no roster names the sites", hint="sign one with 'foedus roster sign'")
    refused = [asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.REFUSED]
    needed = count_required_sites(stored.query, number)
    return TooFewSites(
        f"{number} connected sites that the roster names would answer, expected at least {needed}"
        + (f"; {', '.join(refused)} refused" if refused else "")
    )


async def _led(fed: Federation, stored: StoredQuery, work: Work) -> SecAggSession:
    session = fed.secagg.find(work)
    if session is None or session.attempt != stored.attempt:
        session = _open(fed, stored, work)
    asks, seconds = build_query_request(stored, session), stored.query.deadline_seconds
    for asked in fed.queries.asked(stored.id):
        if asked.verdict is Verdict.ASKED:
            fed.sessions.send(asked.site, asks)
    return await run_phases(
        fed,
        work,
        let_go=lambda session: _let_go(fed, work, session),
        answers=lambda session: collect_phase(
            fed, work, session, fed.queries.asked(work.run), silence_seconds=seconds, seconds=seconds
        ),
    )


def _open(fed: Federation, stored: StoredQuery, work: Work) -> SecAggSession:
    roster, keys = fed.rosters.latest(), fed.registry.signing_keys()
    cohort = [asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.ASKED]
    if gone := sorted(set(cohort) - keys.keys()):
        raise ConfigError(f"{', '.join(gone)} left the federation before the query was put to them")
    assert roster is not None  # noqa: S101  (the cohort was chosen from those that it names)
    participants = tuple(site_id(keys[site]) for site in cohort)
    descriptor = describe_query(stored.query, work, stored.attempt, roster, participants)
    return fed.secagg.open(work, stored.attempt, descriptor, roster)


def _let_go(fed: Federation, work: Work, session: SecAggSession) -> None:
    """Record whose words have come, and tell those that the session goes on without."""
    stays, masked = {session.names[id] for id in session.outgoing}, session.masked
    for asked in fed.queries.asked(work.run):
        if asked.verdict is Verdict.ASKED and asked.site in masked:
            fed.queries.settle(work.run, asked.site, Verdict.ACCEPTED, reason=_describe_rules(fed, asked.site))
        elif asked.verdict is Verdict.ASKED and asked.site not in stays:
            fed.queries.settle(work.run, asked.site, Verdict.ABSENT, reason=NOT_INCLUDED)
            fed.sessions.send(asked.site, Release(work, Outcome.LATE, NOT_INCLUDED))


def _describe_rules(fed: Federation, site: str) -> str:
    """Return a caveat for a site that does not normalise cells. Such sites also send no ``secagg_version``."""
    live = fed.sessions.get(site)
    return OLDER_RULES if live is not None and not live.hello.secagg_version else ""


async def _opened(fed: Federation, stored: StoredQuery, work: Work, session: SecAggSession) -> Answers:
    rows, shares = fed.secagg.list_masked_vectors(work), snapshot_state(session.state)

    def opened() -> Answers:
        assert isinstance(shares, MaskingServer)  # noqa: S101  (counters are summed under masks)
        opening = recover_masks(shares)
        return decode_answers(stored.query, shares.descriptor, unmask_sum(shares.descriptor, opening, rows))

    return await asyncio.to_thread(opened)
