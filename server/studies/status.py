"""Tell a study's sites for whom it still waits, and who serves on its committee without data. They only display it."""

from __future__ import annotations

from collections.abc import Iterable

from ...protos.bounds import MAX_STATUS_SITES
from ...protos.messages import STUDY_APPROVAL, StudyStatus
from ..federation import Federation
from ..sessions import LiveSession
from ..storage.records import ALIVE, Run, RunState
from .consent import list_missing, list_pending, list_unapproved
from .review import list_invited


def send_status(fed: Federation, id: str, sessions: Iterable[LiveSession] | None = None) -> None:
    """Send the status of a run or query to the sites that lack it, by default among all that are connected."""
    recipients = [one for one in (fed.sessions if sessions is None else sessions) if id in one.proposals]
    run = next((one for one in fed.runs.all(ALIVE) if one.id == id), None) if recipients else None
    has_committee = run is not None and run.plan.protection == "committee"
    recipients = [one for one in recipients if has_committee or STUDY_APPROVAL in one.hello.features]
    if not recipients:
        return
    pending = sorted(_list_undecided(fed, id, run))
    status = StudyStatus(  # without names while they are many, or each decision would cost a message to every site
        id,
        pending=() if len(pending) > MAX_STATUS_SITES else tuple(pending),
        without_data=_list_serving_without_data(fed, run) if run and has_committee else (),
        is_paused=run is not None and run.state is RunState.PAUSED,
        has_more_pending=len(pending) > MAX_STATUS_SITES,
    )
    for session in recipients:
        if session.statuses.get(id) != status:
            session.statuses[id] = status
            session.send(status)


def _list_undecided(fed: Federation, id: str, run: Run | None) -> set[str]:
    """Return the sites whose decision is still to come. Before a run's start, that includes the offline ones."""
    pending = set(list_pending(list_unapproved(fed, id)))
    if run is None:
        return pending
    invited, decided = list_invited(fed, run.plan, fed.run_sites.list_removed(id)), fed.studies.list_decisions(id)
    if not fed.run_sites.has_started(id):
        pending |= {site for site in invited if site not in decided and fed.sessions.get(site) is None}
    return pending & invited


def _list_serving_without_data(fed: Federation, run: Run) -> tuple[str, ...]:
    committee = fed.rosters.latest_committee()
    contributors = list_invited(fed, run.plan, fed.run_sites.list_removed(run.id))
    if fed.run_sites.has_started(run.id):
        contributors -= list_missing(fed, run.id).keys()
    decisions = fed.studies.list_decisions(run.id)
    refusing = {site for site, decision in decisions.items() if decision.state in ("declined", "withdrawn")}
    sites = [one.name for one in committee.candidates if not one.is_server] if committee else []
    return tuple(site for site in sites if site not in contributors and site not in refusing)
