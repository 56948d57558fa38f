"""One order of reservations at all sites, so that two runs cannot wait for each other.

A site reserves its budget for whichever run it accepts first. If that blocks an earlier run that has all its
approvals, the later run is postponed at that site, and is proposed again once the site has reviewed the earlier one.
"""

from __future__ import annotations

from collections.abc import Collection

from ...core.review_rules import POSTPONED
from ...protos.messages import StudyEnd
from ..federation import Federation
from ..sessions import AskedReview, LiveSession
from ..storage.records import Run
from .proposals import RECENT_STUDIES, repeat_review
from .verdict import select_holders


def list_later_runs(fed: Federation, run: Run) -> list[str]:
    """Return the later runs that can be postponed for ``run``, because they wait for all sites and have not started."""
    later = [one for one in fed.runs.recent(RECENT_STUDIES) if (one.created, one.id) > (run.created, run.id)]
    return [one.id for one in later if one.waits_for_all and not fed.run_sites.has_started(one.id)]


def postpone_runs(fed: Federation, run: str, later: Collection[str]) -> None:
    """Free the reservations that block ``run``, of the ``later`` runs from ``list_later_runs``."""
    for session in fed.sessions:
        holders = _list_holders(session, run)
        if holders.isdisjoint(later) or session.reviews[run].has_had_turn:
            continue
        session.reviews[run].has_had_turn = True
        # A later run that is blocked too would otherwise race for what becomes free.
        for other in [one for one in later if one in holders or _list_holders(session, one)]:
            # No digest matches, so an acceptance that is still on its way cannot let the run start.
            session.reviews[other] = AskedReview("", 0, postponed_for=run)
            session.send(StudyEnd(other, POSTPONED))


def restore_run(fed: Federation, run: str) -> None:
    """Propose a postponed run again wherever the earlier run has had its turn."""
    for session in fed.sessions:
        asked = session.reviews.get(run)
        if asked is None or not asked.postponed_for:
            continue
        holders = _list_holders(session, asked.postponed_for)
        if not any(session.reviews[holder].postponed_for for holder in holders):
            repeat_review(fed, run, [session.site])


def _list_holders(session: LiveSession, run: str) -> frozenset[str]:
    asked = session.reviews.get(run)
    if asked is None or asked.review is None:
        return frozenset()
    return select_holders([asked.review], session.reviews)
