"""Notices about sites that run twice, forget charges, evaluate on training records or are often excluded.

The codes of the first two contain the site's name, so that all such sites are named.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from ....core.notice import Notice
from ....core.site_names import format_sites
from ....plan import Plan

MIN_EXCLUSIONS = 3
MIN_SHARE = 0.75


def warn_of_copy(site: str) -> Notice:
    """Return the notice that a second process has connected with a site's key."""
    return Notice(
        f"site_runs_twice:{site}",
        f"Two copies of {site} are running, as after cloning a virtual machine. Only the one that connected first gets "
        "work. Stop the other; 'foedus server sites ls' shows its address.",
    )


def warn_of_lost_charges(site: str) -> Notice:
    """Return the notice that a site has reported a lower ε than before."""
    return Notice(
        f"ledger_rolled_back:{site}",
        f"{site} reports a lower ε than before, so its privacy ledger was probably restored from a backup. The run "
        "keeps the highest figure, but the true ε may be higher still, and the site may overspend its budget. Restore "
        "its newer ledger.",
    )


def warn_of_overlap(plan: Plan, site: str) -> Iterator[Notice]:
    """Yield the notice for a site's report of an overlap, unless the run is private."""
    if plan.privacy is None:  # central DP trusts the server, but not the readers of a run's notices
        yield Notice(
            "held_out_overlap",
            f"The model is evaluated on records that it was trained on at {site}, and perhaps at other sites, so the "
            "metrics are too optimistic. Give the split a seed. If the data grows, assign each record to a set by a "
            "hash of its ID.",
        )


def check_exclusions(num_sent: Mapping[str, int], num_excluded: Mapping[str, int]) -> Iterator[Notice]:
    """Name the sites that added little to a finished run, from each site's numbers of valid and excluded updates."""
    sites = sorted(
        site for site, count in num_excluded.items() if count >= max(MIN_EXCLUSIONS, MIN_SHARE * num_sent[site])
    )
    if not sites:
        return
    named = format_sites([f"{site} ({num_excluded[site]} of {num_sent[site]})" for site in sites])
    yield Notice(
        "sites_excluded",
        f"The rule excluded most updates of {named}, so the model has learnt little from their data. This also happens "
        "to honest sites with unusual data, or with more data under training.epochs. "
        "Check the model's metrics at these sites.",
    )
