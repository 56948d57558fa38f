"""Checks for query and analysis features that older sites do not support."""

from __future__ import annotations

from ...protos.levels import Level
from ..federation import Federation
from ..storage.queries import StoredQuery
from ..storage.records import Verdict


def describe_outdated(fed: Federation, stored: StoredQuery) -> dict[str, str]:
    """Return the reason for each connected site that cannot answer a query's analyses."""
    if not stored.query.analyses:
        return {}
    needed = Level.V0_3
    subject = "analyses"
    if stored.query.is_extended:
        needed = Level.V0_4
        subject = "where, derive, event_value and adjust_for_site"
    reason = f"needs foedus {needed.release} or later for {subject}"
    return {live.site: reason for live in fed.sessions if live.level < needed}


def asks_site_without_flow(fed: Federation, stored: StoredQuery) -> bool:
    """Return whether the current attempt includes a site that rejects ``Step.flow``."""
    asked = (one.site for one in fed.queries.asked(stored.id) if one.verdict is Verdict.ASKED)
    return any(fed.sessions.get_level(site) < Level.V0_4 for site in asked)


def describe_rules(fed: Federation, site: str) -> str:
    """Return a caveat for a site that does not normalise table values, or ""."""
    if fed.sessions.get_level(site) > Level.V0_1:
        return ""
    return (
        "older foedus at this site: it matches categories and person IDs by exact spelling, "
        "and counts a cell of spaces as a value"
    )
