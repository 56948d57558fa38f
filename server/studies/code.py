"""The record of the code that a run's sites report, and the code that ``cohort.same_code`` requires of them."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from ...algorithms.scaling.comparison import warn_of_mismatch
from ...core.notice import Notice
from ...errors import PolicyRefused
from ...privacy.submitters.statements import list_sources
from ...protos.messages import CodeReport, StudyReview, TaskCode
from ..federation import Federation
from ..monitoring.notice_sources.code import check_code, describe_differences
from ..notices import record_notice
from ..sessions import LiveSession
from ..storage.records import Run
from ..storage.site_code import REQUIRED, find_code, forget_code, load_code, save_code

MAX_LISTED = 2000  # periods in a description, which must fit a message


def record_reviewed_code(fed: Federation, site: str, review: StudyReview) -> None:
    """Record the code of a review before round 1. Later, the jobs report when a change takes effect."""
    if review.code is not None and fed.rounds.last(review.run) is None:
        save_code(fed.runs.store, review.run, 1, {site: review.code})


def record_code_report(fed: Federation, session: LiveSession, report: CodeReport) -> None:
    """Record a job's code and differing columns. A repeated report may concern a run or an attempt that is gone."""
    work = report.work
    if fed.participations.find(work, session.site) is None or fed.runs.find(work.run).state.terminal:
        return
    if report.differing_columns:
        notice = warn_of_mismatch(session.site, report.differing_columns, is_accepted=report.accepts_columns)
        record_notice(fed, work.run, notice)
    # A change between a round's training and its evaluation must not be attributed to that training.
    if work.phase.trains or find_code(fed.runs.store, work.run, session.site, work.round) is None:
        save_code(fed.runs.store, work.run, work.round, {session.site: report.code})
    asked = session.reviews.get(work.run)
    if asked is not None and asked.review is not None:
        asked.review = replace(asked.review, code=report.code)


def record_opening_code(fed: Federation, run: Run, number: int, sites: Collection[str]) -> None:
    """Record the code that an attempt requires.

    Raises:
        PolicyRefused: The plan requires equal code, and the sites differ.
    """
    store, reviewed = fed.runs.store, {}
    for session in filter(None, map(fed.sessions.get, sites)):
        asked = session.reviews.get(run.id)
        if asked is not None and asked.review is not None and asked.review.code is not None:
            reviewed[session.site] = asked.review
    if number == 1:
        forget_code(store, run.id, keep=sites)  # of sites that have reviewed the run, but do not start it
    if not run.plan.cohort.same_code:
        return
    # A latecomer with other code refuses its jobs, and does not hold up the run.
    members = fed.run_sites.list_members(run.id) & reviewed.keys() or reviewed.keys()
    deciding = {site: reviewed[site] for site in members if reviewed[site].accepts}
    if conflict := find_code_conflict(deciding):
        raise PolicyRefused(f"{conflict}, and use 'foedus run resume {run.id}'")
    for review in deciding.values():
        if review.code is not None:
            save_code(store, run.id, number, {REQUIRED: TaskCode(review.code.sha256)})
            return
    if not find_required_code(fed, run, number):
        raise PolicyRefused(
            f"cohort.same_code is set, but no site has stated its code; use 'foedus run resume {run.id}'"
        )


def find_code_conflict(reviews: Mapping[str, StudyReview]) -> str:
    """Return why these sites cannot work on a plan with ``cohort.same_code``, with the fix, or ""."""
    digests = {site: review.code.sha256 for site, review in reviews.items() if review.code is not None}
    if differences := describe_differences(digests):
        return (
            f"cohort.same_code is set, but the task's code is {differences}: install the same code at all sites, or "
            "remove those that differ from the run"
        )
    return ""


def find_required_code(fed: Federation, run: Run, number: int) -> str:
    """Return the digest that a round requires, or "" if the plan allows any code."""
    if not run.plan.cohort.same_code:
        return ""
    code = find_code(fed.runs.store, run.id, REQUIRED, number)
    return code.sha256 if code else ""


def list_code_notices(fed: Federation, run: Run) -> list[Notice]:
    """Return the warnings about the sites' code. Every event of a run repeats them, so they are cached."""
    store = fed.runs.store

    def check() -> list[Notice]:
        signed = {source.sha256 for source in list_sources(fed.signatures.chain(run.id))}
        return list(check_code(load_code(store, run.id), signed))

    return store.cache.get("site_code", (run.id, "notices"), check)


def describe_code(fed: Federation, run: Run) -> list[dict[str, Any]]:
    """Return the fields of each entry of ``Run.code``, in which sites with equal periods share an entry."""
    groups: dict[tuple[int, int, TaskCode], list[str]] = {}
    num_listed = 0
    for site, own in load_code(fed.runs.store, run.id).items():
        ends = [*(period.first_round - 1 for period in own[1:]), 0]
        for period, last_round in zip(own, ends, strict=True):
            num_listed += 1
            if num_listed <= MAX_LISTED:
                groups.setdefault((period.first_round, last_round, period.code), []).append(site)
    return [
        {
            "sites": sites,
            "first_round": first_round,
            "last_round": last_round or None,
            "code_sha256": code.sha256,
            "libraries": dict(code.libraries),
        }
        for (first_round, last_round, code), sites in sorted(groups.items(), key=lambda group: group[0][0])
    ]
