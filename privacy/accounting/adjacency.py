"""Check that composed privacy events share one neighbouring relation."""

from __future__ import annotations

from collections.abc import Iterable

from ...errors import ConfigError
from ..events import Adjacency, Event, NoiselessRelease, Total


def list_samples(events: Iterable[Event]) -> list[Event]:
    """Return the events, with each total replaced by one of its events of each type."""
    return [one for event in events for one in (event.samples if isinstance(event, Total) else (event,))]


def require_one_adjacency(events: Iterable[Event]) -> Adjacency:
    """Return the neighbouring relation of the events, or "add or remove" if none defines one.

    Raises:
        ConfigError: The events use different relations, so their guarantees do not compose.
    """
    kinds = sorted({one.adjacency for one in list_samples(events) if not isinstance(one, NoiselessRelease | Total)})
    if len(kinds) > 1:
        raise ConfigError(
            f"cannot compose events with the neighbouring relations {' and '.join(map(repr, kinds))}",
            hint="use either Poisson sampling or fixed-size batches for a dataset, not both",
        )
    return kinds[0] if kinds else "add or remove"


def describe_adjacency(adjacency: str) -> str:
    """Return the verb for a stored neighbouring relation, as in "zero out one person"."""
    return "zero out" if adjacency == "add or remove" else adjacency
