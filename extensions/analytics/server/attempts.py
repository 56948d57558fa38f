"""Selection of the sites for an attempt at a query's sum, and the reasons why others are missing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import aclosing, suppress
from functools import partial

from ....errors import BudgetExhausted, TooFewSites
from ....privacy.secagg.crypto.signing import site_id
from ....privacy.secagg.parameters.colluders import MIN_HONEST
from ....server.federation import Federation
from ....server.rounds.objections import is_permanent
from ....server.rounds.shortfall import describe_attestation_refusals, describe_silence, format_reasons
from ....server.storage.queries import StoredQuery
from ....server.storage.records import Verdict
from ....server.studies.consent import EVENTS, list_missing, list_pending
from ....server.studies.proposals import propose_query
from .descriptor import count_required_sites

GATHER_SECONDS = 5.0  # the wait for disconnected sites when enough others are connected
_SITE_EVENTS = ("site_connected", "site_disconnected", "site_revoked", "site_suspended", "roster_published")


async def open_attempt(fed: Federation, stored: StoredQuery) -> StoredQuery:
    """Record a new attempt with every site that can answer, and name the others.

    Raises:
        TooFewSites: Too few sites are connected, or too many refused.
    """
    list_sites = partial(_list_eligible, fed, stored)
    await wait_for_approvals(fed, stored, list_sites)
    ready = await _wait_for_sites(fed, stored)
    while await wait_for_approvals(fed, stored, list_sites):  # a site that has just connected may need one too
        ready = await _wait_for_sites(fed, stored)
    if stored.cohort:
        return fed.queries.ask_again(stored)
    if stored.query.analyses and stored.attempt:
        fed.queries.clear_refusals(stored.id, ready)
    absent = describe_unavailable(fed, stored, list_wanted(fed, stored) - {*ready})
    return fed.queries.open_attempt(stored.id, ready, sorted(absent.items()))


def list_wanted(fed: Federation, stored: StoredQuery) -> set[str]:
    """Return the sites that the current sum should include."""
    named = stored.cohort or stored.query.sites
    return set(fed.registry.active_sites() - fed.registry.hosts() if named is None else named)


def describe_unavailable(fed: Federation, stored: StoredQuery, sites: Collection[str]) -> dict[str, str]:
    """Return the reason for each of these sites that cannot be asked. A site that has refused has its own reason."""
    reasons = describe_silence(fed, {site for site in sites if fed.sessions.get(site) is None})
    unlisted = {*sites} - {*reasons, *_list_eligible(fed, stored), *fed.secagg.list_blamed(stored.work)}
    return reasons | dict.fromkeys(unlisted, "not in the roster, or without records")


async def _wait_for_sites(fed: Federation, stored: StoredQuery) -> list[str]:
    """Return the eligible connected sites. Once they are enough, wait only briefly for the rest."""
    started, deadline = fed.clock.monotonic(), stored.query.deadline_seconds
    while True:
        wanted = _list_eligible(fed, stored)
        ready = [site for site in wanted if (live := fed.sessions.get(site)) is not None and not live.closing]
        enough = len(ready) >= _count_required(stored, len(ready))
        waited = fed.clock.monotonic() - started
        left = min(GATHER_SECONDS, deadline) - waited if enough else deadline - waited
        possible = len(wanted) >= _count_required(stored, len(wanted))
        if not possible or left <= 0 or len(ready) == len(wanted):
            if enough:
                return ready
            raise _make_shortage_error(fed, stored, len(ready))
        with suppress(TimeoutError):
            async with asyncio.timeout(left):
                await fed.sessions.wait_for_change()
                await fed.sessions.wait_to_scan(len(wanted))


def _count_required(stored: StoredQuery, num_sites: int) -> int:
    return len(stored.cohort) or count_required_sites(stored.query, num_sites)


def _list_eligible(fed: Federation, stored: StoredQuery) -> list[str]:
    """Return the active sites in the roster, except hosts without data and those that refused or sent bad shares."""
    roster = fed.rosters.latest()
    known = roster.by_id if roster else {}
    refusals = [asked for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.REFUSED]
    # Analyses need every site, so one that had a temporary error is asked again.
    refused = {one.site for one in refusals if not stored.query.analyses or is_permanent(one)}
    excluded = fed.secagg.list_blamed(stored.work) | refused | fed.registry.hosts()
    keys, named = fed.registry.signing_keys(), stored.cohort or stored.query.sites
    wanted = keys.keys() if named is None else keys.keys() & set(named)
    return sorted(site for site in wanted - excluded if site_id(keys[site]) in known)


def _make_shortage_error(fed: Federation, stored: StoredQuery, number: int) -> TooFewSites:
    if fed.rosters.latest() is None:
        return TooFewSites(
            "there is no roster (signed list of site keys), which analytics queries need",
            hint="sign one with 'foedus roster sign'",
        )
    refused = [asked.site for asked in fed.queries.asked(stored.id) if asked.verdict is Verdict.REFUSED]
    message = f"{number} connected sites in the roster can answer, expected at least {_count_required(stored, number)}"
    if refused:
        message += f"; {', '.join(refused)} refused"
    elif number >= MIN_HONEST and stored.query.sites is None:
        fits = count_required_sites(stored.query.model_copy(update={"min_sites": number}), number) <= number
        colluders = "" if fits else f" and colluders = {number - MIN_HONEST}"
        message += f"; to ask only these, set min_sites = {number}{colluders} in the query"
    return TooFewSites(message + describe_attestation_refusals(fed, list_wanted(fed, stored)))


async def wait_for_approvals(fed: Federation, stored: StoredQuery, list_sites: Callable[[], list[str]]) -> bool:
    """Wait without a deadline until all sites have decided, or too many have declined. Return whether it has waited."""
    propose_query(fed, stored)
    has_waited = False
    while pending := _list_awaited(fed, stored, list_sites()):
        has_waited = True
        fed.queries.set_reason(stored.id, f"waiting for {format_reasons(pending)}")
        async with aclosing(fed.feed.watch()) as events:
            async for event in events:
                if event.name in _SITE_EVENTS or (event.name in EVENTS and event.run == stored.id):
                    break
    if has_waited or stored.reason:
        fed.queries.set_reason(stored.id, "")
    return has_waited


def _list_awaited(fed: Federation, stored: StoredQuery, sites: list[str]) -> dict[str, str]:
    missing = list_missing(fed, stored.id, set(sites))
    # No approval can lift a budget, so such a site is asked at once, and refuses.
    pending = {site: why for site, why in list_pending(missing).items() if not why.startswith(BudgetExhausted.__name__)}
    num_willing = len(sites) - len(missing) + len(pending)
    return pending if pending and num_willing >= count_required_sites(stored.query, num_willing) else {}
