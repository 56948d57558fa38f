"""The approvals for which a run waits before it opens a round."""

from __future__ import annotations

from ...core.site_names import MAX_NAMED
from ..federation import Federation
from ..storage.records import Run
from ..studies.consent import list_missing, list_pending
from .attendance import expects_all
from .membership import is_starting, list_sites
from .shortfall import format_reasons


def describe_awaited_approvals(fed: Federation, run: Run) -> str:
    """Return for whom the run must wait, or "" if it may go on.

    It waits for every site that has yet to decide, except one that has appeared since the start. It also waits for a
    site that has said no, unless the plan sets a quorum or samples its sites, and so allows for absent ones.
    """
    if not (missing := list_missing(fed, run.id)):
        return ""
    sites = list_sites(fed, run).keys() - fed.registry.barred_sites().keys()
    if not is_starting(fed, run):
        sites = {site for site in sites & missing.keys() if fed.participations.has_participated(run.id, site)}
    awaited = missing if expects_all(run.plan.cohort) else list_pending(missing)
    if not (awaited := {site: reason for site, reason in awaited.items() if site in sites}):
        return ""
    text = f"waiting for {format_reasons(awaited)}"
    named = sorted(awaited.keys() - list_pending(awaited).keys() or awaited)
    if len(named) > MAX_NAMED or len(named) == len(list_sites(fed, run)):
        return text
    options = " ".join(f"--remove-site {site}" for site in named)
    return f"{text}; to go on without {', '.join(named)}, use 'foedus run amend {run.id} {options}'"
