"""The check that site names in a plan or a query are spelt correctly."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable

from ..errors import ConfigError


def require_known_sites(
    key: str, names: Iterable[str], known: Collection[str], hint: str = "'foedus server sites ls' lists the sites"
) -> None:
    """Raise ConfigError, with the nearest name or else ``hint``, if ``key`` names a site that is not ``known``."""
    for name in names:
        if name not in known:
            nearest = difflib.get_close_matches(name, known, n=1)
            hint = f"did you mean {nearest[0]!r}?" if nearest else hint
            raise ConfigError(f"{key} names {name[:64]!r}, but the federation has no such site", hint=hint)
