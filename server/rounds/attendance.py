"""Pure rules about a run's sites: when to do without one, and when to warn.

``membership`` applies them to the stored records.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from ...plan import Plan
from ..storage.run_sites import RunSite, SiteStatus
from ..studies.verdict import expects_all
from .cohort_size import NEVER

MAX_BACKOFF_ROUNDS = 8
SEVERAL_ROUNDS = 3


@dataclass(frozen=True, slots=True)
class Miss:
    """A site's absence from one or more consecutive rounds.

    Attributes:
        first, last: The rounds. They differ only if an asynchronous assignment was cancelled after several rounds.
        lasting: The site is offline or its policy refuses, so it will probably miss further rounds.
    """

    first: int
    last: int
    reason: str
    lasting: bool = False


def is_backing_off(record: RunSite, number: int) -> bool:
    """Return whether a site sits out a round: it is asked again 1, 2, 4 and then 8 rounds after its failures."""
    if not record.num_failures:
        return False
    pause = min(1 << (record.num_failures - 1), MAX_BACKOFF_ROUNDS)
    return number < record.last_failed + pause


def note_available(record: RunSite, *, starting: bool) -> RunSite:
    """Return the record of a site that is available when a round opens."""
    if starting:
        record = replace(record, status=SiteStatus.MEMBER)
    elif record.status is SiteStatus.EXPECTED:
        record = replace(record, status=SiteStatus.OPTIONAL)
    if not record.offline:
        return record
    # It may have been restarted with a fix, so it is asked at once.
    return replace(record, offline=False, num_failures=0, warned=record.warned and record.num_missed > 0)


def note_unavailable(record: RunSite, reason: str) -> RunSite:
    """Return the record of a site without which a round opens."""
    return replace(record, offline=True, reason=reason, warned=True)


def note_failure(record: RunSite, number: int, reason: str, *, refuses: bool) -> RunSite:
    """Return the record of a site that has failed or held up round ``number``.

    A site whose policy ``refuses`` becomes optional, and an optional site backs off.
    """
    status = SiteStatus.OPTIONAL if refuses else record.status
    is_new = status is SiteStatus.OPTIONAL and not (record.num_failures and record.last_failed == number)
    return replace(record, status=status, reason=reason, last_failed=number, num_failures=record.num_failures + is_new)


def note_contribution(record: RunSite) -> RunSite:
    """Return the record of a site that has sent a valid update."""
    if record.sites_needed == NEVER:
        record = replace(record, sites_needed=0)
    if record.status is SiteStatus.MEMBER and not record.num_failures:
        return record
    return replace(record, status=SiteStatus.MEMBER, num_failures=0)


def note_miss(plan: Plan, record: RunSite, miss: Miss) -> RunSite:
    """Return the record of a site that has missed rounds. Noting the same miss again changes nothing."""
    if miss.first <= record.last_missed:
        return record
    num_missed = record.num_missed + miss.last - miss.first + 1
    tolerated = not miss.lasting and (plan.buffer is not None or not expects_all(plan.cohort))
    warned = record.warned or not tolerated or num_missed >= min(SEVERAL_ROUNDS, plan.rounds / 2)
    return replace(record, num_missed=num_missed, last_missed=miss.last, reason=miss.reason, warned=warned)


def is_notable(plan: Plan, record: RunSite) -> bool:
    """Return whether a run's closing line names a site. A quorum or a sampled cohort allows for one missed round."""
    return record.warned and record.num_missed > (0 if expects_all(plan.cohort) else 1)
