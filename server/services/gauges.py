"""Prometheus gauges about the enrolled and connected sites, refreshed on each scrape."""

from __future__ import annotations

import asyncio

from ..federation import Federation
from ..storage.members import MemberState

READ_SECONDS = 2.0


def metrics_page(fed: Federation, loop: asyncio.AbstractEventLoop) -> bytes:
    """Render ``/metrics`` on an HTTP thread. The database is read on the event loop, which owns it.

    Raises:
        TimeoutError: The event loop did not respond within ``READ_SECONDS``.
    """
    asyncio.run_coroutine_threadsafe(observe_sites(fed), loop).result(READ_SECONDS)
    return fed.metrics.page()


async def observe_sites(fed: Federation) -> None:
    """Update the site gauges. Revoked sites get no per-site series."""
    sites = [member for member in fed.registry.members() if member.role == "site"]
    fed.metrics.set_site_states((site.state for site in sites), len(fed.sessions))
    fed.collector.report_stragglers()
    for (name, direction), bytes_per_second in fed.links.map_latest().items():
        fed.metrics.set_throughput(name, direction, bytes_per_second)
    for site in sites:
        if site.state is MemberState.REVOKED:
            fed.metrics.remove_site(site.name)  # at every scrape, since an open round can count it again
            continue
        fed.metrics.add_site(site.name)
        fed.metrics.set_rejection_rate(site.name, fed.registry.get_reputation(site.name).rejection_rate)
        session = fed.sessions.get(site.name)
        seen = session.last_seen if session is not None else site.last_seen
        if seen is not None:
            fed.metrics.set_last_seen(site.name, seen)
        if site.certificate_expires is not None:
            fed.metrics.set_certificate_expiry(site.name, site.certificate_expires)
