"""Tell a run's operator which of its sites cannot connect because of their version, and who must upgrade."""

from __future__ import annotations

from ..federation import Federation
from ..storage.records import Run, RunState
from .assignments import list_unanswered
from .membership import list_sites
from .shortfall import format_reasons


def add_upgrades(fed: Federation, run: Run, reason: str) -> str:
    """Return a run's reason with the upgrades that it waits for. A run that does not wait keeps its empty reason."""
    if run.state is not RunState.RUNNING or not fed.sessions.refused_versions:
        return reason
    sites = list_sites(fed, run).keys() - fed.registry.barred_sites().keys()
    upgrades = {site: text for site in sites if (text := fed.sessions.describe_upgrade(site))}
    if reason:
        unstated = {site: text for site, text in upgrades.items() if text not in reason}
        return f"{reason}; cannot connect: {format_reasons(unstated)}" if unstated else reason
    awaited = {site: text for site, text in upgrades.items() if _has_open_work(fed, run, site)}
    return f"waiting for {format_reasons(awaited)}" if awaited else ""


def _has_open_work(fed: Federation, run: Run, site: str) -> bool:
    return any(work.run == run.id for work in list_unanswered(fed, site))
