"""Between which data sets an ε holds."""

from __future__ import annotations

from collections.abc import Iterable

from ...errors import ConfigError
from ..events import Adjacency, Event, NoiselessRelease


def require_one_adjacency(events: Iterable[Event]) -> Adjacency:
    """The neighbours that all events are priced between; where nothing has any, "add or remove".

    Raises:
        ConfigError: there are two kinds of neighbours, whose prices mean different things and do not add up.
    """
    kinds = sorted({event.adjacency for event in events if not isinstance(event, NoiselessRelease)})
    if len(kinds) > 1:
        raise ConfigError(
            f"events between neighbours by {' and by '.join(repr(kind) for kind in kinds)} have no ε together",
            hint="use one way of sampling for the same data: Poisson, or batches of one size",
        )
    return kinds[0] if kinds else "add or remove"
