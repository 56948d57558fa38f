"""The state of each site of a run, from its decision, its review and its connection. ``waiting`` has the rule."""

from __future__ import annotations

from collections.abc import Mapping

from ...protos.messages import STUDY_APPROVAL, Phase, StudyReview
from ...protos.objections import AWAITS_APPROVAL, list_refusing
from ..cluster_queue import QUEUED
from ..federation import Federation
from ..storage.records import Run
from ..storage.run_sites import SiteStatus
from ..studies.consent import list_pending, list_unapproved
from ..studies.reservations import list_later_runs
from ..studies.review import awaits_blocked_sites, describe_exposure, list_reviewing, list_reviews
from ..studies.verdict import describe_objections, expects_all, is_blocked, judge_reviews, refuses, select_holders
from .membership import is_starting, list_sites
from .queued_sites import select_queued
from .reviews import explain_refusal
from .shortfall import describe_silence
from .waiting import Cause, Site, Situation, State


def observe_sites(fed: Federation, run: Run) -> Situation:
    """Return a run's sites in their present states."""
    starting, records, online = is_starting(fed, run), list_sites(fed, run), {*fed.available(run.plan.task)}
    active = records.keys() - fed.registry.barred_sites().keys()
    unapproved, reviews = list_unapproved(fed, run.id), list_reviews(fed, run.id)
    undecided = list_pending(unapproved)
    # An approval reaches the server before the review that follows it.
    outdated = {site for site, review in reviews.items() if any(o.rule == AWAITS_APPROVAL for o in review.objections)}
    reviewing = (list_reviewing(fed, run.id) | outdated) - unapproved.keys()
    queued, required = select_queued(fed, reviewing), list_required(fed, run)
    guards_budgets, is_unattended = bool(required) or awaits_blocked_sites(fed, run), False
    if starting and guards_budgets:
        is_unattended = not _is_attended(fed, run, active)
        required = _list_required_at_start(fed, run, active - unapproved.keys(), reviews, is_unattended)
    silence = describe_silence(fed, required - online)

    def classify(site: str) -> Site:
        review = reviews.get(site)
        if site not in records:
            return Site(State.COMING, Cause.LATECOMER, "reviewing the study")
        if site not in active:
            return Site(State.GONE, Cause.OFFLINE)
        if site in unapproved:
            if not (starting or site in required or _has_say(fed, run, site)):
                return Site(State.GONE)
            return Site(State.COMING if site in undecided else State.GONE, Cause.APPROVAL, unapproved[site])
        if site in required and site not in online:
            return Site(State.BLOCKED, Cause.FAULT, silence.get(site, "not enrolled"))
        if site in required and review is not None and is_blocked(review):
            return Site(State.BLOCKED, Cause.FAULT, describe_objections(list_refusing(review.objections)))
        if site in queued:
            return Site(State.COMING, Cause.QUEUE, QUEUED)
        if site in reviewing:
            return Site(State.COMING, Cause.REVIEW, "reviewing the study")
        if site not in online:
            is_given_up = records[site].offline or records[site].status is SiteStatus.OPTIONAL
            return Site(State.GONE if is_given_up else State.COMING, Cause.OFFLINE)
        if review is None or review.accepts:
            return Site()
        if refuses(review):
            return Site(State.GONE)
        return Site(State.COMING, Cause.OBJECTION, describe_objections(review.objections))

    current = {site: review for site, review in reviews.items() if site not in reviewing and site not in unapproved}
    exposure = describe_exposure(fed, current, run.initial_sha256, run.id) if starting else ""
    return Situation(
        plan=run.plan,
        sites={site: classify(site) for site in records.keys() | reviewing},
        is_starting=starting,
        expects_all=guards_budgets or expects_all(run.plan.cohort),
        is_unattended=is_unattended,
        refusal=exposure or explain_refusal(run, current, active | current.keys(), starting=starting),
    )


def list_required(fed: Federation, run: Run, phase: Phase = Phase.TRAIN) -> set[str]:
    """Return the sites without which a run that has started does not go on. See ``Cohort.wait_for``."""
    is_asynchronous, wants_all = run.plan.buffer is not None, run.plan.cohort.wait_for == "all"
    if not run.waits_for_all or is_starting(fed, run) or (is_asynchronous and phase is not Phase.EVALUATE):
        return set()
    readiness = fed.studies.list_readiness(run.id)
    if not wants_all and "ready" not in readiness.values():  # no site that approves studies has a budget
        return set()
    decisions, required = fed.studies.list_decisions(run.id), set()
    for site, record in list_sites(fed, run).items():
        if not (wants_all or readiness.get(site)) or record.status is not SiteStatus.MEMBER:
            continue
        if record.offline and not is_asynchronous:  # an operator has replaced it, or it is not eligible
            continue
        state = decisions[site].state if site in decisions else "approved"
        if state == "approved" or (state == "waiting" and not _is_replaced_suspect(fed, run, site)):
            required.add(site)
    return required - fed.registry.barred_sites().keys()


def _list_required_at_start(
    fed: Federation, run: Run, sites: set[str], reviews: Mapping[str, StudyReview], is_unattended: bool
) -> set[str]:
    """Return the sites that have reviewed the run, or none if a repair is not worth waiting for."""
    others = {site: review for site, review in reviews.items() if not is_blocked(review)}
    if judge_reviews(run.plan, others, sites, waits_for_all=True).state == "refused":
        return set()
    is_hopeless = is_unattended and judge_reviews(run.plan, reviews, sites).state != "accepted"
    if is_hopeless and not select_holders(reviews.values(), list_later_runs(fed, run)):
        return set()
    readiness = fed.studies.list_readiness(run.id)
    return {site for site in sites if site in reviews or readiness.get(site) or run.plan.cohort.wait_for == "all"}


def _is_attended(fed: Federation, run: Run, sites: set[str]) -> bool:
    """Return whether a run waits for people anyway, or its plan asks for the wait."""
    if run.plan.cohort.wait_for == "all" or "ready" in fed.studies.list_readiness(run.id).values():
        return True
    return any(STUDY_APPROVAL in session.hello.features for session in fed.sessions if session.site in sites)


def _has_say(fed: Federation, run: Run, site: str) -> bool:
    """Return whether a run that has started needs a site's approval."""
    return fed.participations.has_participated(run.id, site) and not _is_replaced_suspect(fed, run, site)


def _is_replaced_suspect(fed: Federation, run: Run, site: str) -> bool:
    """Return whether a former committee member may have failed a job. It must not veto its replacement."""
    committee = fed.rosters.latest_committee()
    if committee is None or run.plan.protection != "committee" or site in committee.names:
        return False
    return any(site in suspects for suspects in fed.committee.list_suspects(run.id))
