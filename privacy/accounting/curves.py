"""Keep the privacy curves of a ``Total``, so that each of its events is composed only once.

A curve is found by the digest of all events that it covers. One that is outdated, or from another history, is therefore
never used in place of another. Whatever is missing is composed again from the events, with the same result.
"""

from __future__ import annotations

from collections.abc import Callable

from ..curve_store import Curve
from ..events import Event, Total


def accumulate(total: Total, kind: str, add: Callable[[Curve, tuple[Event, ...]], Curve]) -> Curve:
    """Return one ``kind`` of curve of a total. ``add`` composes events with the curve so far, which starts empty."""
    name = f"{total.name}-{kind}"
    known, pending = total.store.read(name), []
    part: Total | None = total
    while part is not None and part.sha256 not in known:
        pending.append(part.events)
        part = part.earlier
    curve = () if part is None else known[part.sha256]
    for events in reversed(pending):
        curve = add(curve, events)
    if pending:
        total.store.write(name, total.sha256, curve)
    return curve
