"""The sites' reviews of whole runs, as the server collects them. The sites repeat them after a restart."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from ...core.notice import Notice
from ...core.review_rules import TASK_CRASHED
from ...core.site_names import format_sites
from ...plan import Plan
from ...planning.ported_training import TrainingChanges, build_notices
from ...protos.features import describe_missing_features
from ...protos.messages import STUDY_APPROVAL, ReviewRequest, StudyReview
from ...protos.objections import hash_review
from ..federation import Federation
from ..monitoring.refusals import group_sites
from ..sessions import AskedReview, LiveSession
from ..storage.records import Run
from .code import record_reviewed_code
from .verdict import describe_objections, find_exposure, is_blocked, list_possible, needs_new_review, refuses
from .verdict import format_objections as format_objections
from .verdict import judge_reviews as judge_reviews

REVIEWED = "study_reviewed"  # the event
MAX_LISTED_CHANGES = 12
DRY_RUN_SECONDS = 120.0  # a site may have to start a worker for its task


def list_invited(fed: Federation, plan: Plan, removed: Collection[str] = ()) -> set[str]:
    """Return the sites that a plan admits, except those that are known not to have its task."""
    sites = fed.registry.active_sites() - fed.registry.hosts() - {*removed, *fed.sessions.list_lacking(plan.task)}
    return set(filter(plan.cohort.admits, sites))


def list_without_task(fed: Federation, plan: Plan) -> list[str]:
    """Return the connected sites with data that a plan admits without naming them, and that lack its task."""
    if plan.cohort.sites:
        return []
    hosts = fed.registry.hosts()
    return [site for site in fed.sessions.list_lacking(plan.task) if site not in hosts and plan.cohort.admits(site)]


def describe_left_out(fed: Federation, plan: Plan, reviews: Mapping[str, StudyReview]) -> str:
    """Return why a run meant for all sites must not spend budgets without those that lack its task, or ""."""
    lacking = list_without_task(fed, plan)
    if not (lacking and any(review.has_budget for review in reviews.values())):
        return ""
    return (
        f"the task {plan.task!r} is missing at {format_sites(lacking)}, and the run would spend the others' privacy "
        "budgets; to go on without them, list them in the plan's cohort.exclude"
    )


def describe_offline(fed: Federation, site: str) -> str:
    """Return why a site without a session gives no review."""
    return fed.sessions.describe_upgrade(site) or "not connected"


def list_reviews(fed: Federation, run: str) -> dict[str, StudyReview]:
    """Return the latest review of a run by each connected site, even if the site has been asked again since."""
    asked = {session.site: session.reviews[run] for session in fed.sessions if run in session.reviews}
    return {site: one.review for site, one in asked.items() if one.review is not None}


def list_reviewing(fed: Federation, run: str) -> set[str]:
    """Return the connected sites whose review of a run is still to come."""
    sessions = (session for session in fed.sessions if run in session.reviews and not session.closing)
    return {session.site for session in sessions if session.reviews[run].is_pending}


def list_not_evaluating(fed: Federation, run: str) -> set[str]:
    """Return the sites that train in a run, but object to its evaluation."""
    return {site for site, review in list_reviews(fed, run).items() if review.accepts and review.objections}


def describe_exposure(fed: Federation, reviews: Mapping[str, StudyReview], model_sha256: str, run: str = "") -> str:
    """Return the result of ``find_exposure`` for a run from this model."""
    if all(review.accepts for review in reviews.values()):
        return ""
    earlier = fed.participations.find_masked_cohorts(model_sha256, except_run=run)
    return find_exposure(reviews, ((work.run, sites) for work, sites in earlier.items()))


def list_training_notices(reviews: Mapping[str, StudyReview]) -> list[Notice]:
    """Return the sites' reports of how a run differs from their tasks' code, with each difference once."""
    warnings = _merge_reports({site: review.warnings for site, review in reviews.items()})
    notes = _merge_reports({site: review.notes for site, review in reviews.items()})
    return build_notices(TrainingChanges(warnings, notes))


def _merge_reports(reports: Mapping[str, Sequence[str]]) -> tuple[str, ...]:
    """Return each text once, with the sites that report it unless all do."""
    common = [text for text in next(iter(reports.values()), ()) if all(text in own for own in reports.values())]
    others = ((site, text) for site in sorted(reports) for text in reports[site] if text not in common)
    merged = [*common, *(f"at {sites}, {text}" for sites, text in group_sites(others))]
    if len(merged) > MAX_LISTED_CHANGES:
        merged[MAX_LISTED_CHANGES:] = [f"and {len(merged) - MAX_LISTED_CHANGES} more"]
    return tuple(merged)


def record_review(fed: Federation, session: LiveSession, review: StudyReview) -> None:
    """Keep a review that was asked for, and wake whatever waits for it."""
    asked = session.reviews.get(review.run)
    if asked is None or asked.sha256 != review.sha256:
        return
    if not asked.is_dry_run:
        review = _record_readiness(fed, session, review)
    asked.review, asked.is_pending = review, False
    fed.sessions.announce_change()
    if not asked.is_dry_run:
        if not refuses(review):
            record_reviewed_code(fed, session.site, review)
        detail = describe_objections(review.objections)
        fed.feed.publish(REVIEWED, run=review.run, site=session.site, detail=detail)


def _record_readiness(fed: Federation, session: LiveSession, review: StudyReview) -> StudyReview:
    """Store whether the run must wait for the site while it is offline, and return the review as the run counts it."""
    has_approved = STUDY_APPROVAL in session.hello.features and not refuses(review)
    if has_approved and fed.run_sites.has_started(review.run):
        known = fed.studies.list_readiness(review.run).get(session.site)
        fed.studies.save_readiness(review.run, session.site, known or "approved")
    if not fed.runs.find(review.run).waits_for_all or fed.run_sites.has_started(review.run):
        # The site refuses its jobs instead, and the plan's quorum decides.
        return replace(review, objections=tuple(one for one in review.objections if one.rule != TASK_CRASHED))
    readiness = ""
    if is_blocked(review):
        readiness = "blocked"
    elif has_approved and review.has_budget:
        readiness = "ready"
    elif has_approved:
        readiness = "approved"
    fed.studies.save_readiness(review.run, session.site, readiness)
    return review


def awaits_blocked_sites(fed: Federation, run: Run) -> bool:
    """Return whether a run starts only with all sites, because it would spend budgets or its plan says so."""
    if not run.waits_for_all or fed.run_sites.has_started(run.id):
        return False
    if run.plan.cohort.wait_for == "all" or any(one.has_budget for one in list_reviews(fed, run.id).values()):
        return True
    return "ready" in fed.studies.list_readiness(run.id).values()


async def ask_sites(
    fed: Federation, plan: Plan, model_sha256: str, queries: tuple[str, ...] = ()
) -> dict[str, StudyReview | str]:
    """Return each invited site's review of a fitted plan that is not submitted, or why there is none."""
    sites = list_invited(fed, plan)
    answers = await _ask_each(fed, plan, model_sha256, dict.fromkeys(sites, len(sites)), queries)
    if queries:  # they need every site
        return answers
    # As in a real run, the sites review the plan again for the number of those that remain.
    reviews = {site: one for site, one in answers.items() if isinstance(one, StudyReview)}
    size = len(list_possible(sites, reviews))
    again = [site for site, review in reviews.items() if needs_new_review(review, len(sites), size)]
    answers |= await _ask_each(fed, plan, model_sha256, dict.fromkeys(again, size))
    return answers


async def _ask_each(
    fed: Federation, plan: Plan, model_sha256: str, sizes: dict[str, int], queries: tuple[str, ...] = ()
) -> dict[str, StudyReview | str]:
    id, text, sites = f"dry-run-{secrets.token_hex(6)}", plan.model_dump_json(), sorted(sizes)
    asked = [_ask(fed, site, plan, ReviewRequest(id, text, sizes[site], model_sha256, queries)) for site in sites]
    return dict(zip(sites, await asyncio.gather(*asked), strict=True))


async def _ask(fed: Federation, site: str, plan: Plan, request: ReviewRequest) -> StudyReview | str:
    session = fed.sessions.get(site)
    if session is None:
        return describe_offline(fed, site)
    if lacking := describe_missing_features(plan, session.hello):
        return lacking
    asked = session.reviews[request.id] = AskedReview(
        hash_review(request.plan_json, request.num_sites), request.num_sites, is_dry_run=True
    )
    session.send(request)
    try:
        async with asyncio.timeout(DRY_RUN_SECONDS):
            while asked.review is None and fed.sessions.get(site) is session:
                await fed.sessions.wait_for_change()
    except TimeoutError:
        return f"it did not answer within {DRY_RUN_SECONDS:g} s"
    finally:
        del session.reviews[request.id]
    return asked.review or "it disconnected"
