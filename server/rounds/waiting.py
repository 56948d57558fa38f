"""The rule that decides whether a round opens, waits or fails. It is pure, and docs/guides/failures.md is its table."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Literal

from ...plan import Cohort, Plan
from ...planning.sampling import count_sites_to_answer
from ..cluster_queue import choose_queue_seconds

PATIENCE_SECONDS = 7 * 86_400.0  # outlasts a holiday weekend
UNATTENDED_SECONDS = 600.0  # where no administrator approves studies, a script may be all that watches the run
REVIEW_SECONDS = 3.0  # most reviews take less
FIRST_REVIEW_SECONDS = 10.0  # blocked sites review the run again at growing intervals, to notice a repair
MAX_REVIEW_SECONDS = 300.0  # a review may read all records
FIRST_DELAY_SECONDS = 0.5  # before a retry; it doubles with each one
RECONNECT_DEADLINES = 5  # the default of cohort.reconnect_seconds, in deadlines: ten minutes
_ROUNDING_SECONDS = 1e-6  # a shorter wait might not advance the clock


class State(Enum):
    """The state of a site in a run."""

    READY = auto()
    COMING = auto()  # it is expected, but not there yet
    BLOCKED = auto()  # the run requires it, but it is offline or needs a repair
    GONE = auto()  # it has declined, refuses or is revoked, or the run has stopped waiting for it


class Cause(Enum):
    """What can keep a round from opening. The first that applies decides."""

    APPROVAL = auto()
    FAULT = auto()  # of a blocked site
    QUEUE = auto()  # a site's review is queued on its cluster
    REVIEW = auto()
    LATECOMER = auto()  # the review of a site that has not joined the run yet
    REFUSAL = auto()  # the reviews rule out the run
    OBJECTION = auto()  # one that ends by itself, such as a site's hours
    SHORTAGE = auto()  # no cohort can be sampled
    OFFLINE = auto()


@dataclass(frozen=True, slots=True)
class Site:
    """A site's state, with the cause and the explanation if it is not ready."""

    state: State = State.READY
    cause: Cause | None = None
    reason: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """A run before an attempt at a round.

    Attributes:
        expects_all: The run is meant to have every site in every round.
        is_unattended: It has not started, and no administrator approves it.
        refusal: Why the sites' reviews rule it out, or "".
        outage_seconds: The time since the server restarted or all sites were lost.
    """

    plan: Plan
    sites: Mapping[str, Site]
    is_starting: bool
    expects_all: bool
    is_unattended: bool = False
    refusal: str = ""
    is_retry: bool = False
    lacks_cohort: bool = False
    outage_seconds: float = math.inf

    def select(self, cause: Cause) -> dict[str, Site]:
        """Return the sites that can hold up the run for a cause."""
        causes = (Cause.REVIEW, Cause.QUEUE) if cause is Cause.REVIEW else (cause,)
        # Only the researcher can decide that a run for all sites goes on without one that has declined.
        includes_gone = cause is Cause.APPROVAL and self.expects_all
        sites = {name: site for name, site in self.sites.items() if site.cause in causes}
        return {name: site for name, site in sites.items() if includes_gone or site.state is not State.GONE}

    @property
    def lacks_half(self) -> bool:
        """True if half of the sites or more are offline."""
        return 2 * sum(site.cause is Cause.OFFLINE for site in self.sites.values()) >= len(self.sites)


@dataclass(frozen=True, slots=True)
class Decision:
    """What a run does next. It waits for at most ``seconds`` more, of a total of ``limit``."""

    action: Literal["open", "wait", "fail"]
    cause: Cause | None = None
    sites: Mapping[str, Site] = field(default_factory=dict)
    limit: float = 0.0
    seconds: float = 0.0


@dataclass(slots=True)
class WaitClock:
    """The seconds that an attempt has waited, by cause. Time for one cause counts against no other's limit."""

    seconds: dict[Cause, float] = field(default_factory=lambda: defaultdict(float))
    fewest_reviewing: float = math.inf
    has_lacked_half: bool = False  # the wait for half of the sites lasts until all are back
    next_review: float = FIRST_REVIEW_SECONDS

    def take_review(self) -> bool:
        """Return whether the blocked sites should review the run again, and if so schedule the next review."""
        waited = self.seconds[Cause.FAULT]
        if is_due := self.next_review - waited <= _ROUNDING_SECONDS:
            self.next_review = waited + min(FIRST_REVIEW_SECONDS + waited, MAX_REVIEW_SECONDS)
        return is_due

    def restart_reviews(self, situation: Situation) -> None:
        """Start that limit anew once all reviews have arrived, and before round 1 with each further one."""
        number = len(situation.select(Cause.REVIEW))
        if not number or (situation.is_starting and number < self.fewest_reviewing):
            self.seconds[Cause.REVIEW], self.fewest_reviewing = 0.0, number or math.inf

    def add(self, situation: Situation, cause: Cause, seconds: float) -> None:
        """Count a wait."""
        self.seconds[cause] += seconds
        if cause in (Cause.APPROVAL, Cause.FAULT, Cause.QUEUE):  # further reviews may only begin afterwards
            self.fewest_reviewing = math.inf
        if cause is Cause.OFFLINE:
            self.has_lacked_half |= situation.lacks_half
        if cause is Cause.SHORTAGE:  # the first sites to return must still give the others their time
            self.seconds[Cause.OFFLINE], self.has_lacked_half = 0.0, False


def decide(situation: Situation, clock: WaitClock) -> Decision:
    """Return whether the attempt opens now, waits or fails."""
    applies = {Cause.REFUSAL: bool(situation.refusal), Cause.SHORTAGE: situation.lacks_cohort}
    for cause in Cause:
        sites = situation.select(cause)
        if not applies.get(cause, bool(sites)):
            continue
        limit, fails = _choose_limit(situation, cause, clock)
        if (seconds := limit - clock.seconds[cause]) > _ROUNDING_SECONDS:
            return Decision("wait", cause, sites, limit, seconds)
        if fails:
            return Decision("fail", cause, sites, limit)
    return Decision("open")


def choose_patience(cohort: Cohort) -> float:
    """Return how long a run waits for a site that it needs, or retries a round."""
    return cohort.patience_seconds or PATIENCE_SECONDS


def _choose_limit(situation: Situation, cause: Cause, clock: WaitClock) -> tuple[float, bool]:
    """Return how long a run waits for a cause, and whether it then fails instead of going on."""
    plan, cohort = situation.plan, situation.plan.cohort
    starts_with_all = situation.is_starting and situation.expects_all
    match cause:
        case Cause.APPROVAL:
            return math.inf, False
        case Cause.FAULT if situation.is_unattended:
            return cohort.patience_seconds or UNATTENDED_SECONDS, True
        case Cause.FAULT:
            return choose_patience(cohort), True
        case Cause.QUEUE if plan.buffer is not None and not situation.is_starting:
            return 0.0, False
        case Cause.QUEUE:
            return choose_queue_seconds(cohort), starts_with_all
        case Cause.REVIEW:  # it reads all records, which can take any time
            return math.inf if starts_with_all else max(cohort.deadline_seconds, REVIEW_SECONDS), False
        case Cause.LATECOMER:
            return REVIEW_SECONDS, False
        case Cause.REFUSAL:
            return 0.0, True
        case Cause.OBJECTION:
            others = [one for one in situation.sites.values() if one.state is not State.GONE and one.cause is not cause]
            if not situation.expects_all and len(others) >= count_sites_to_answer(plan):
                return 0.0, False
            # It stands for attempts that the site would refuse, so it lasts no longer than their retries.
            retries = FIRST_DELAY_SECONDS * ((1 << min(plan.max_failed_rounds, 32)) - 1)
            return min(choose_patience(cohort), retries if plan.limits_attempts else math.inf), True
        case Cause.SHORTAGE:
            return cohort.patience_seconds or math.inf, True
        case Cause.OFFLINE:  # after an outage, the first site to reconnect must not train alone
            grace = 0.0 if situation.is_starting else cohort.deadline_seconds - situation.outage_seconds
            reconnect = _choose_reconnect_seconds(situation, clock.has_lacked_half or situation.lacks_half)
            return max(reconnect, clock.seconds[cause] + grace), False


def _choose_reconnect_seconds(situation: Situation, lacks_half: bool) -> float:
    cohort, is_synchronous = situation.plan.cohort, situation.plan.coordinator == "synchronous"
    if cohort.reconnect_seconds is not None:
        return cohort.reconnect_seconds
    longest = min(RECONNECT_DEADLINES * cohort.deadline_seconds, cohort.patience_seconds or math.inf)
    if situation.is_starting:  # a dormant enrolment must not delay every run, and a minimum says how many suffice
        return longest if cohort.sites or (situation.expects_all and cohort.minimum == 1 and lacks_half) else 0.0
    # Asynchronous and gossip runs are chosen so that a few sites cannot hold up the others.
    seconds = longest if situation.expects_all and (is_synchronous or lacks_half) else 0.0
    return max(seconds, cohort.deadline_seconds if is_synchronous and not situation.is_retry else 0.0)
