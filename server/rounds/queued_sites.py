"""Apply and show the sites' reports that their work is queued on their clusters."""

from __future__ import annotations

from collections.abc import Iterable

from ...protos.messages import Work
from ..cluster_queue import QUEUED, choose_queue_seconds
from ..collection import QueueWait
from ..federation import Federation
from ..sessions import LiveSession
from .shortfall import format_reasons


def record_queue_state(fed: Federation, session: LiveSession, *, queued: bool) -> None:
    """Handle a heartbeat. A site does one job at a time, so every run that awaits the site allows for its wait."""
    if queued != session.is_queued:
        session.is_queued = queued
        _wake_reviewed_runs(fed, session)
    if not queued:
        return
    for work, wait in fed.collector.queue_waits.items():
        if session.site in wait.collection.open_sites:
            _extend_wait(fed, work, wait, session.site)


def select_queued(fed: Federation, sites: Iterable[str]) -> set[str]:
    """Return the sites that are connected and report that they are queued."""
    sessions = filter(None, map(fed.sessions.get, sites))
    return {session.site for session in sessions if session.is_queued}


def describe_queued(fed: Federation, run: str) -> str:
    """Name the queued sites for which a run's round waits, or return "" if there are none."""
    sites: set[str] = set()
    for work, wait in fed.collector.queue_waits.items():
        if work.run == run:
            sites |= select_queued(fed, wait.announced & wait.collection.open_sites)
    if not sites:
        return ""
    return f"waiting for {format_reasons(dict.fromkeys(sites, QUEUED))}"


def _wake_reviewed_runs(fed: Federation, session: LiveSession) -> None:
    event = "site_left_queue"
    if session.is_queued:
        event = "site_queued"
    for run, asked in session.reviews.items():
        if asked.is_pending and not asked.is_dry_run:
            fed.feed.publish(event, run=run, site=session.site)


def _extend_wait(fed: Federation, work: Work, wait: QueueWait, site: str) -> None:
    cohort, was_over = fed.runs.find(work.run).plan.cohort, wait.is_over
    wait.extend(site, fed.clock.monotonic(), cohort)
    if site not in wait.announced:
        wait.announced.add(site)
        fed.feed.publish("site_queued", run=work.run, round=work.round, site=site, detail="waiting for its cluster")
    if wait.is_over and not was_over:
        detail = (
            f"still {QUEUED} after {choose_queue_seconds(cohort):g} s; raise cohort.patience_seconds to wait longer"
        )
        fed.feed.publish("queue_wait_expired", run=work.run, round=work.round, site=site, detail=detail)
