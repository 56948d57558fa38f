"""Site names: checking their spelling in a plan or a query, and listing them in a message."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable

from ..errors import ConfigError

MAX_NAMED = 10  # sites in one message


def require_known_sites(
    key: str, names: Iterable[str], known: Collection[str], hint: str = "'foedus server sites ls' lists the sites"
) -> None:
    """Raise ConfigError, with the nearest name or else ``hint``, if ``key`` names a site that is not ``known``."""
    for name in names:
        if name not in known:
            nearest = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean {nearest[0]!r}?" if nearest else hint
            raise ConfigError(f"{key} names {name[:64]!r}, but the federation has no such site", hint=hint)


def format_sites(sites: Collection[str]) -> str:
    """List sites in alphabetical order, such as "anna, bert", and count those beyond the first ten."""
    named = ", ".join(sorted(sites)[:MAX_NAMED])
    return f"{named} and {len(sites) - MAX_NAMED} more" if len(sites) > MAX_NAMED else named
