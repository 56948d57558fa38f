"""Look-up of a run or a query by its name."""

from __future__ import annotations

import logging
from collections.abc import Mapping

from ..errors import NotFound

log = logging.getLogger(__name__)


def resolve_name(key: str, names: Mapping[str, str], kind: str = "run", *, strict: bool = False) -> str:
    """Return the ID of the only item named ``key``. An ID, a unique prefix or an unknown key is returned unchanged.

    Args:
        key: A name, an ID or a prefix of an ID.
        names: The items' names by ID, oldest first.
        kind: The word for an item in messages.
        strict: Refuse a key that is the name of one item and the ID prefix of another. Otherwise the prefix wins.

    Raises:
        NotFound: The name is ambiguous.
    """
    if not key or key in names:
        return key
    named = [id for id, name in names.items() if name == key]
    if not named:
        return key
    prefixed = [id for id in names if id.startswith(key)]
    matches = [id for id in names if id in named or id in prefixed]
    if len(matches) == 1:
        return matches[0]
    if len(prefixed) == 1 and not strict:
        log.warning("%r selects %s %s by its ID, but is also the name of %s", key, kind, prefixed[0], ", ".join(named))
        return key
    raise NotFound(
        f"{key!r} matches more than one {kind}: {', '.join(matches)}", hint="give one of these IDs; the newest is last"
    )
