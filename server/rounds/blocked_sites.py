"""The wait for sites that have approved a run but cannot take part yet, before the others spend their budgets."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from ...core.review_rules import NOTHING_SPENT
from ...errors import PolicyRefused
from ...plan import DEFAULT_RETRY_SECONDS
from ...protos.messages import STUDY_APPROVAL, StudyReview
from ...protos.objections import list_refusing
from ..federation import Federation
from ..storage.records import ALIVE, Run
from ..studies.consent import list_unapproved
from ..studies.proposals import RECENT_STUDIES, repeat_review
from ..studies.reservations import postpone_runs
from ..studies.review import awaits_blocked_sites, list_reviewing, list_reviews
from ..studies.verdict import describe_objections, is_blocked, judge_reviews, select_holders
from .membership import list_sites
from .required_sites import describe_removal, describe_required, list_required
from .shortfall import describe_silence, format_reasons

FIRST_RETRY_SECONDS = 10.0
MAX_RETRY_SECONDS = 300.0  # a review may read all records
UNATTENDED_SECONDS = 600.0  # where no administrator approves studies, a script may be all that watches the run


@dataclass(slots=True)
class BlockedWait:
    """One attempt's wait for blocked sites. They review the run again at growing intervals, to notice a repair."""

    since: float | None = None
    retry_at: float = math.inf
    awaited: set[str] = field(default_factory=set)

    def find(self, fed: Federation, run: Run) -> tuple[str, float] | None:
        """Return the explanation and the seconds to wait, or None. Raise PolicyRefused if the run gives up."""
        self.awaited = set()
        if not awaits_blocked_sites(fed, run):
            return self._find_required(fed, run)
        sites = list_sites(fed, run).keys() - fed.registry.barred_sites().keys() - list_unapproved(fed, run.id).keys()
        reviews = {site: review for site, review in list_reviews(fed, run.id).items() if site in sites}
        blocked = {site: review for site, review in reviews.items() if is_blocked(review)}
        reasons = {site: describe_objections(list_refusing(review.objections)) for site, review in blocked.items()}
        reasons |= dict.fromkeys(_list_offline(fed, run) & sites, "not connected")
        others = {site: review for site, review in reviews.items() if site not in blocked}
        if not reasons or judge_reviews(run.plan, others, sites, waits_for_all=run.waits_for_all).state == "refused":
            self.since = None
            return None
        later = [one for one in fed.runs.recent(RECENT_STUDIES) if (one.created, one.id) > (run.created, run.id)]
        postponable = [one.id for one in later if one.waits_for_all and not fed.run_sites.has_started(one.id)]
        postpone_runs(fed, run.id, postponable)
        patience = max(DEFAULT_RETRY_SECONDS, run.plan.retry_seconds)
        if not _is_attended(fed, run, sites):
            is_next = bool(select_holders(blocked.values(), postponable))
            if not is_next and judge_reviews(run.plan, reviews, sites).state != "accepted":
                return None  # the run fails, or waits anyway
            patience = UNATTENDED_SECONDS
        return self._wait(fed, run, reasons, _explain(fed, run, reasons, reviews, sites), patience)

    def _find_required(self, fed: Federation, run: Run) -> tuple[str, float] | None:
        """Like ``find``, for a run that has started."""
        required, reasons = list_required(fed, run), {}
        if required:
            reasons = describe_silence(fed, required - {*fed.available(run.plan.task)})
            for site, review in list_reviews(fed, run.id).items():
                if site in required and is_blocked(review):
                    reasons[site] = describe_objections(list_refusing(review.objections))
        if not reasons:
            self.since = None
            return None
        text = f"waiting for {format_reasons(reasons)}. {describe_required(fed, run, reasons)}"
        return self._wait(fed, run, reasons, text, run.plan.retry_seconds)

    def _wait(self, fed: Federation, run: Run, sites: Collection[str], text: str, patience: float) -> tuple[str, float]:
        self.awaited, now = {*sites}, fed.clock.monotonic()
        if self.since is None:
            self.since, self.retry_at = now, now + FIRST_RETRY_SECONDS
        until = self.since + (run.plan.cohort.patience_seconds or patience)
        if now >= until:
            raise PolicyRefused(f"the run has given up {text}. Then use 'foedus run resume {run.id}'")
        if now >= self.retry_at:
            self.retry_at = now + min(FIRST_RETRY_SECONDS + now - self.since, MAX_RETRY_SECONDS)
            repeat_review(fed, run.id, self.awaited - list_reviewing(fed, run.id))
        return text, min(until, self.retry_at) - now


def _list_offline(fed: Federation, run: Run) -> set[str]:
    """Return the offline sites to wait for. A repair may need a restart, and sites reconnect one by one."""
    awaited = ("blocked", "ready") if run.plan.cohort.reconnect_seconds is None else ("blocked",)
    states = fed.studies.list_readiness(run.id)
    return {site for site, state in states.items() if state in awaited} - {*fed.available(run.plan.task)}


def _is_attended(fed: Federation, run: Run, sites: Collection[str]) -> bool:
    """Return whether an administrator approves the run at any of its sites, so that it waits for people anyway."""
    if "ready" in fed.studies.list_readiness(run.id).values():
        return True
    return any(STUDY_APPROVAL in session.hello.features for session in fed.sessions if session.site in sites)


def _explain(
    fed: Federation, run: Run, reasons: Mapping[str, str], reviews: Mapping[str, StudyReview], sites: set[str]
) -> str:
    sentences = [f"waiting for {format_reasons(reasons)}", f"{NOTHING_SPENT}, and it starts once all sites are ready"]
    for holder in sorted(select_holders(reviews.values(), (one.id for one in fed.runs.all(ALIVE)))):
        if fed.run_sites.has_started(holder):
            sentences.append(f"Run {holder} has started, so stopping it frees only what it has not spent")
        else:
            sentences.append(f"Run {holder} has not started, so 'foedus run stop {holder}' frees all that it reserves")
    return ". ".join([*sentences, describe_removal(fed, run, reasons, sites)])
