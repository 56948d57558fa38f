"""The last check of the sites' reviews before a round opens, so that nobody is charged for a run that cannot go on."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ...core.notice import Notice
from ...errors import PolicyRefused
from ...planning.notices.class_names import check_numbering
from ...planning.notices.evaluation import check_exact_metrics
from ...protos.messages import StudyReview
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Run
from ..studies.consent import list_unapproved
from ..studies.review import describe_left_out, list_not_evaluating, list_reviews, list_training_notices
from ..studies.verdict import format_objections, judge_reviews
from .membership import is_starting


def confirm_start(fed: Federation, run: Run, connected: Collection[str]) -> None:
    """Judge the reviews among the sites with which a round is about to open, and record what they report.

    Raises:
        PolicyRefused: Without the sites that are offline or lack the task, the run is not worth its privacy cost.
    """
    reviews = list_reviews(fed, run.id)
    if is_starting(fed, run):
        if run.waits_for_all and (left_out := describe_left_out(fed, run.plan, reviews)):
            raise PolicyRefused(advise_change(run, left_out, starting=True))
        if refusal := explain_refusal(run, reviews, {*connected} - list_unapproved(fed, run.id).keys(), starting=True):
            raise PolicyRefused(refusal)
    accepting = {site: review for site, review in reviews.items() if review.accepts}
    numberings = {site: review.numbering for site, review in accepting.items() if not run.plan.trial}
    classes = check_numbering(numberings, has_names=bool(fed.studies.find_labels(run.id)))
    for notice in (*list_training_notices(reviews), *check_exact_metrics(run.plan, accepting.values()), *classes):
        if not fed.runs.has_notice(run.id, notice.code):  # saves a transaction in every round
            record_notice(fed, run.id, notice)
    if silent := list_not_evaluating(fed, run.id):
        text = f"The metrics do not cover {format_objections({site: reviews[site] for site in silent})}."
        record_notice(fed, run.id, Notice("evaluation_declined", text))


def explain_refusal(run: Run, reviews: Mapping[str, StudyReview], sites: Collection[str], *, starting: bool) -> str:
    """Return why the reviews rule out a run among these sites, or ""."""
    verdict = judge_reviews(run.plan, reviews, sites, is_starting=starting, waits_for_all=run.waits_for_all)
    return advise_change(run, verdict.reason, starting=starting) if verdict.state == "refused" else ""


def advise_change(run: Run, reason: str, *, starting: bool) -> str:
    """Add the next steps to the reason for which the sites' objections end a run."""
    spent = " No site has trained or been charged." if starting else ""
    return f"{reason}.{spent} Submit a changed plan, or change the policies and use 'foedus run resume {run.id}'"
