"""The wait for the sites' reviews before a round opens, so that nobody is charged for a run that cannot go ahead."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from ...core.notice import Notice
from ...errors import PolicyRefused, TooFewSites
from ...planning.notices.class_names import check_numbering
from ...planning.notices.evaluation import check_exact_metrics
from ...protos.objections import AWAITS_APPROVAL
from ..cluster_queue import QUEUED, choose_queue_seconds
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Run
from ..studies.consent import list_unapproved
from ..studies.proposals import update_review_sizes
from ..studies.review import (
    awaits_blocked_sites,
    describe_exposure,
    describe_left_out,
    list_not_evaluating,
    list_reviewing,
    list_reviews,
    list_training_notices,
)
from ..studies.verdict import expects_all, format_objections, judge_reviews
from .blocked_sites import BlockedWait
from .membership import is_starting, list_sites
from .queued_sites import select_queued
from .retries import FIRST_DELAY_SECONDS
from .shortfall import format_reasons

QUIET_SECONDS = 3.0  # most reviews take less, and such a wait is not announced


@dataclass(slots=True)
class ReviewWait:
    """One attempt's wait for reviews, and for the objections that end by themselves.

    Attributes:
        asked_since: When the wait for outstanding reviews began, if it is under way.
        objected_since: The same for the wait for objections to end.
        queued_at: The time of the last call, if the run then waited for a queued site. A review rehearses DP-SGD.
        queued_seconds: The total wait for such sites.
        fewest_pending: The smallest number of outstanding reviews in the current wait.
        progress_seconds: How long that wait had lasted when the number last fell.
    """

    asked_since: float | None = None
    objected_since: float | None = None
    queued_at: float | None = None
    queued_seconds: float = 0.0
    blocked: BlockedWait = field(default_factory=BlockedWait)
    fewest_pending: float = math.inf
    progress_seconds: float = 0.0

    def find(self, fed: Federation, run: Run) -> tuple[str, float] | None:
        """Return what the run waits for and for how many seconds, or None if it need not. The text may be empty.

        Raises:
            PolicyRefused: The sites' objections rule out the run, or have lasted longer than it waits.
            TooFewSites: The run cannot start without the review of a site that has been queued for too long.
        """
        starting, now = is_starting(fed, run), fed.clock.monotonic()
        update_review_sizes(fed, run, is_starting=starting)
        if (blocked := self.blocked.find(fed, run)) is not None:
            return blocked
        unapproved, reviews = list_unapproved(fed, run.id), list_reviews(fed, run.id)
        sites = list_sites(fed, run).keys() - fed.registry.barred_sites().keys()
        pending = list_reviewing(fed, run.id)
        # An approval reaches the server before the review that follows it.
        pending |= {
            site for site, one in reviews.items() if any(each.rule == AWAITS_APPROVAL for each in one.objections)
        }
        pending -= unapproved.keys()
        queue_wait = self._find_queue_wait(run, select_queued(fed, pending & sites), now, starting=starting)
        if queue_wait is not None:
            return queue_wait
        if pending:
            self.asked_since = self.asked_since or now
            patience = _choose_review_seconds(run, starting=starting, is_latecomer=pending.isdisjoint(sites))
            if len(pending) < self.fewest_pending:
                self.fewest_pending = len(pending)
                self.progress_seconds = now - self.asked_since
            if patience and starting:  # otherwise slow reviews leave a bare quorum, which any dropout fails
                patience += self.progress_seconds
            if patience and awaits_blocked_sites(fed, run):  # also if a quorum was fitted to the plan
                patience = math.inf
            if now - self.asked_since < QUIET_SECONDS:
                return "", self.asked_since + QUIET_SECONDS - now
            if now - self.asked_since < patience:
                text = f"waiting for {format_reasons(dict.fromkeys(pending, 'reviewing the study'))}"
                return text, self.asked_since + patience - now
        else:
            self.asked_since = None
            self.fewest_pending = math.inf
        current = {site: review for site, review in reviews.items() if site not in pending and site not in unapproved}
        if starting and (exposure := describe_exposure(fed, current, run.initial_sha256, run.id)):
            raise PolicyRefused(exposure)
        verdict = judge_reviews(
            run.plan, current, sites | current.keys(), is_starting=starting, waits_for_all=run.waits_for_all
        )
        if verdict.state == "refused":
            raise PolicyRefused(_explain(run, verdict.reason, starting=starting))
        # A latecomer's passing objection must not hold up a run that has done without it.
        verdict = judge_reviews(run.plan, current, sites, is_starting=False)
        if verdict.state != "waiting":
            self.objected_since = None
            return None
        self.objected_since = self.objected_since or now
        seconds = self.objected_since + _choose_objection_seconds(run) - now
        if seconds <= 0:
            raise PolicyRefused(_explain(run, f"the run has given up {verdict.reason}", starting=starting))
        return verdict.reason, seconds

    def _find_queue_wait(self, run: Run, queued: set[str], now: float, *, starting: bool) -> tuple[str, float] | None:
        """Wait for the reviews of queued sites. This time does not count against the limit for reviews."""
        if self.queued_at is not None:
            self.queued_seconds += now - self.queued_at
            if self.asked_since is not None:
                self.asked_since += now - self.queued_at
        self.queued_at = None
        if not queued:
            return None
        if run.plan.buffer is not None and not starting:  # an asynchronous run does not wait for single sites
            return None
        names, limit = format_reasons(dict.fromkeys(queued, QUEUED)), choose_queue_seconds(run.plan.cohort)
        if self.queued_seconds < limit:
            self.queued_at = now
            return f"waiting for {names} to review the study", limit - self.queued_seconds
        if starting and expects_all(run.plan.cohort):
            raise TooFewSites(
                f"no review from {names} within {limit:g} s (cohort.patience_seconds). No site has trained or been "
                f"charged. Use 'foedus run resume {run.id}' to wait again, or submit a plan with cohort.exclude"
            )
        return None


def confirm_start(fed: Federation, run: Run, connected: Collection[str]) -> None:
    """Judge the reviews among the sites with which a round is about to open, and record what they report.

    Raises:
        PolicyRefused: Without the sites that are offline or lack the task, the run is not worth its privacy cost.
    """
    reviews = list_reviews(fed, run.id)
    if is_starting(fed, run):
        if run.waits_for_all and (left_out := describe_left_out(fed, run.plan, reviews)):
            raise PolicyRefused(_explain(run, left_out, starting=True))
        approved = {*connected} - list_unapproved(fed, run.id).keys()
        verdict = judge_reviews(run.plan, reviews, approved, waits_for_all=run.waits_for_all)
        if verdict.state == "refused":
            raise PolicyRefused(_explain(run, verdict.reason, starting=True))
    exact = check_exact_metrics(run.plan, (review for review in reviews.values() if review.accepts))
    for notice in (*list_training_notices(reviews), *exact, *_check_class_numbers(fed, run)):
        if not fed.runs.has_notice(run.id, notice.code):  # saves a transaction in every round
            record_notice(fed, run.id, notice)
    if silent := list_not_evaluating(fed, run.id):
        text = f"The metrics do not cover {format_objections({site: reviews[site] for site in silent})}."
        record_notice(fed, run.id, Notice("evaluation_declined", text))


def _check_class_numbers(fed: Federation, run: Run) -> Iterator[Notice]:
    reviews = list_reviews(fed, run.id)
    numberings = {site: review.numbering for site, review in reviews.items() if review.accepts}
    return check_numbering(numberings, has_names=bool(fed.studies.find_labels(run.id)))


def _choose_review_seconds(run: Run, *, starting: bool, is_latecomer: bool) -> float:
    if is_latecomer:
        return 0.0
    if starting and expects_all(run.plan.cohort):  # a review reads all records, which can take any time
        return math.inf
    return run.plan.cohort.deadline_seconds


def _choose_objection_seconds(run: Run) -> float:
    """Return the time for which the plan would retry a round that a site refuses for now."""
    plan = run.plan
    if not plan.limits_attempts:
        return plan.retry_seconds
    return min(plan.retry_seconds, FIRST_DELAY_SECONDS * ((1 << min(plan.max_failed_rounds, 32)) - 1))


def _explain(run: Run, reason: str, *, starting: bool) -> str:
    spent = " No site has trained or been charged." if starting else ""
    return f"{reason}.{spent} Submit a changed plan, or change the policies and use 'foedus run resume {run.id}'"
