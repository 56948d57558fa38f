"""The wait of a query for the sites that approve each study."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing

from ....server.federation import Federation
from ....server.rounds.shortfall import format_reasons
from ....server.storage.queries import StoredQuery
from ....server.studies.consent import EVENTS, list_missing, list_pending
from ....server.studies.proposals import propose_query
from .descriptor import count_required_sites

_SITE_EVENTS = ("site_connected", "site_disconnected", "site_revoked", "site_suspended", "roster_published")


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
    pending = list_pending(missing)
    num_willing = len(sites) - len(missing) + len(pending)
    return pending if pending and num_willing >= count_required_sites(stored.query, num_willing) else {}
