"""The approvals for which a run waits before it opens a round."""

from __future__ import annotations

from dataclasses import replace

from ...core.review_rules import NOTHING_SPENT
from ...core.site_names import MAX_NAMED
from ...protos.objections import AWAITS_APPROVAL
from ..federation import Federation
from ..storage.records import Run
from ..studies.consent import TOO_OLD, list_pending, list_unapproved
from ..studies.review import list_reviews
from ..studies.verdict import format_objections
from .attendance import expects_all
from .membership import is_starting, list_sites
from .required_sites import list_replaced_suspects
from .shortfall import format_reasons


def describe_awaited_approvals(fed: Federation, run: Run) -> str:
    """Return for whom the run must wait, or "" if it may go on.

    It waits for every site that has yet to decide, except one that has appeared since the start. It also waits for a
    site that has said no, unless the plan sets a quorum or samples its sites, and so allows for absent ones. It
    waits for a site that must be upgraded, unless the plan says with how few sites it may run.
    """
    if not (missing := list_unapproved(fed, run.id)):
        return ""
    sites = list_sites(fed, run).keys() - fed.registry.barred_sites().keys()
    if not is_starting(fed, run):
        sites = {site for site in sites & missing.keys() if fed.participations.has_participated(run.id, site)}
        sites -= list_replaced_suspects(fed, run)
    too_old = {site for site in sites if missing.get(site) == TOO_OLD}
    if not run.waits_for_all:
        sites -= too_old
    awaited = missing if expects_all(run.plan.cohort) else list_pending(missing)
    if not (awaited := {site: reason for site, reason in awaited.items() if site in sites}):
        return ""
    text = f"waiting for {format_reasons(awaited)}{_describe_conflicts(fed, run)}"
    if too_old & sites and is_starting(fed, run):
        text += f". {NOTHING_SPENT}. To do without an upgrade, stop the run and submit it while all sites are connected"
    named = sorted(awaited.keys() - list_pending(awaited).keys() or awaited)
    if len(named) > MAX_NAMED or len(named) == len(list_sites(fed, run)):
        return text
    if list_pending(awaited) == awaited and 2 * len(named) > len(list_sites(fed, run)):
        return text  # most sites have merely not decided yet
    options = " ".join(f"--remove-site {site}" for site in named)
    return f"{text}; to go on without {', '.join(named)}, use 'foedus run amend {run.id} {options}'"


def _describe_conflicts(fed: Federation, run: Run) -> str:
    """Return a clause about the objections that no approval will end, so that nobody waits days to learn of them."""
    reviews = {
        site: replace(review, objections=tuple(one for one in review.objections if one.rule != AWAITS_APPROVAL))
        for site, review in list_reviews(fed, run.id).items()
    }
    conflicts = format_objections(reviews)
    return conflicts and f"; there are also objections from {conflicts}"
