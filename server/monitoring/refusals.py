"""Format the reasons why sites refused to take part, printing a repeated reason only once."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from dataclasses import dataclass, field
from typing import TypeVar

Reason = TypeVar("Reason", bound=Hashable)

REPEATED = "see above"


def group_sites(refusals: Iterable[tuple[str, Reason]]) -> list[tuple[str, Reason]]:
    """Merge (site, reason) pairs with equal reasons into (comma-separated sites, reason), in order of appearance."""
    groups: dict[Reason, dict[str, None]] = {}
    for site, reason in refusals:
        groups.setdefault(reason, {})[site] = None
    return [(", ".join(sites), reason) for reason, sites in groups.items()]


@dataclass(slots=True)
class RefusalFilter:
    """Remove repeated refusals from the events that ``run watch`` prints."""

    _sites: dict[str, list[str]] = field(default_factory=dict)  # by reason
    _failure: str = ""

    def shorten(self, event: str, site: str, detail: str) -> str | None:
        """Return the detail to print for an event, or None if the same site's refusal was already printed."""
        if event == "work_refused":
            sites = self._sites.setdefault(detail, [])
            if site in sites:
                return None
            sites.append(site)
            return detail if len(sites) == 1 else f"same reason as {sites[0]}"
        if event not in ("round_failed", "run_failed"):
            return detail
        if self._sites and detail == self._failure:
            return REPEATED
        self._failure = detail
        for reason in self._sites:
            detail = detail.replace(f"({reason})", f"({REPEATED})")
        return detail
