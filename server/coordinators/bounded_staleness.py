"""Who may begin to train without running ahead of the slowest (SSP, bounded staleness: Ho et al. 2013).

A site's clock is how many times it has trained in the run. One that comes late, or comes back after the others went on,
joins the slowest.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping


def select_startable(
    idle: Collection[str], busy: Collection[str], clocks: Mapping[str, int], max_lead: int | None
) -> dict[str, int]:
    """The idle sites that may begin now, each with its clock.

    Args:
        idle: sites that could.
        busy: those that are at work, or whose update waits for a model; none of which nothing moves any more.
        clocks: of every site that has begun before.
        max_lead: s; a site may begin if it is at most so much ahead of the slowest. None: whoever is idle.
    """
    lead = float("inf") if max_lead is None else max_lead
    present = {site: clocks[site] for site in (*idle, *busy) if site in clocks}
    # Nobody who stayed can be further behind: whoever is was away, and holds nobody up.
    earliest = max(present.values(), default=0) - lead - 1
    present = {site: clock for site, clock in present.items() if clock >= earliest}
    slowest = min(present.values(), default=0)
    begin = {site: present.get(site, slowest) for site in sorted(idle)}
    return {site: clock for site, clock in begin.items() if clock - slowest <= lead}
