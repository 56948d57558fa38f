"""The sites that can take part in secure aggregation: those whose keys an operator has signed into the roster."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from ...errors import ConfigError
from ...privacy.secagg.crypto.signing import site_id
from ..federation import Federation

NOT_IN_ROSTER = "not in the roster; see 'foedus roster sign'"


def list_roster_sites(fed: Federation) -> list[str]:
    """Return the active sites whose keys are in the latest roster."""
    roster = fed.rosters.latest()
    known = set(roster.by_id if roster else ())
    return [site for site, key in fed.registry.signing_keys().items() if site_id(key) in known]


def describe_roster_gaps(fed: Federation, connected: Collection[str]) -> Iterator[str]:
    """Yield a clause if there is no roster, or if it lacks some of these sites."""
    if fed.rosters.latest() is None:
        yield (
            "there is no roster (signed list of site keys): "
            "the federation administrator signs one with 'foedus roster sign'"
        )
    elif unlisted := sorted({*connected} - {*list_roster_sites(fed)}):
        yield f"not in the roster: {', '.join(unlisted)} (see 'foedus roster sign')"


def require_in_roster(fed: Federation, site: str) -> None:
    """Raise ConfigError unless the site is in the latest roster."""
    if site not in list_roster_sites(fed):
        raise ConfigError(f"site {site} is not in the roster", hint="run 'foedus roster sign' first")
