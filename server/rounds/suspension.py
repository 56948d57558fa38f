"""Suspension of sites, and cancellation of the work of suspended or revoked sites."""

from __future__ import annotations

from ...errors import NotApproved
from ..federation import Federation
from ..storage.members import Member
from ..storage.records import Verdict
from .assignments import list_unanswered


def disconnect_site(fed: Federation, member: Member) -> None:
    """End the session of a suspended or revoked site, and reject its unanswered assignments and queries."""
    reason = f"the site was {member.state}"
    session = fed.sessions.get(member.name)
    if session is not None:
        session.end(reason)
    # Recording the rejection also blocks uploads on streams that are still open.
    for work in list_unanswered(fed, member.name):
        fed.participations.settle(work, member.name, Verdict.REJECTED, code=NotApproved.__name__, reason=reason)
        fed.collector.settle(member.name, work, accepted=False)
    for stored in fed.queries.unanswered(member.name):
        fed.queries.settle(stored.id, member.name, Verdict.REJECTED, code=NotApproved.__name__, reason=reason)
        fed.collector.settle(member.name, stored.work, accepted=False)


def suspend_distrusted(fed: Federation) -> None:
    """Suspend the active sites whose rejection rate exceeds ``reputation.suspend_above``, if it is set.

    Call it after each round and at startup, in case the server was killed just after a commit.
    """
    policy = fed.config.reputation
    if policy.suspend_above is None:
        return
    for site, reputation in fed.registry.list_distrusted(policy.suspend_above, policy.after_rounds).items():
        reason = (
            f"the rejection rate of the site's updates is {reputation.rejection_rate:.3g} after "
            f"{reputation.rounds_judged} rounds, "
            f"and reputation.suspend_above is {policy.suspend_above:g}"
        )
        suspended = fed.registry.change("site", site, "suspend", reason)
        fed.feed.publish("site_suspended", site=site, detail=reason)
        disconnect_site(fed, suspended)
