"""Stale synchronous parallel scheduling (SSP: Ho et al. 2013), which limits how far a site runs ahead.

A site's clock counts how often it has trained in the run. A site that joins late, or returns after falling behind,
takes the clock of the slowest site.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping


def select_startable(
    idle: Collection[str], busy: Collection[str], clocks: Mapping[str, int], max_lead: int | None
) -> dict[str, int]:
    """Return the idle sites that may start training now, with their clocks.

    Args:
        idle: Sites without an assignment.
        busy: Sites that are training or have a buffered update, excluding stalled ones.
        clocks: The clock of every site that has started before.
        max_lead: The largest allowed lead over the slowest site (s in the paper), or None for no limit.
    """
    lead = float("inf") if max_lead is None else max_lead
    present = {site: clocks[site] for site in (*idle, *busy) if site in clocks}
    # A site further behind than this must have been disconnected, and does not hold up the others.
    earliest = max(present.values(), default=0) - lead - 1
    present = {site: clock for site, clock in present.items() if clock >= earliest}
    slowest = min(present.values(), default=0)
    candidates = {site: present.get(site, slowest) for site in sorted(idle)}
    return {site: clock for site, clock in candidates.items() if clock - slowest <= lead}
