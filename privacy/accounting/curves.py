"""Keep the privacy curves of a ``Total``, so that each of its events is composed only once.

A curve is found by the digest of all events that it covers. One that is outdated, or from another history, is therefore
never used in place of another. Whatever is missing is composed again from the events, with the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from ..events import Event, Total

Curve: TypeAlias = tuple[npt.NDArray[np.float64], ...]

NUM_VERSIONS = 3  # of each curve, since a thread may still work with an earlier total


class CurveStore:
    """The latest versions of each curve, in memory. Threads may share it."""

    def __init__(self) -> None:
        self._versions: dict[str, dict[str, Curve]] = {}

    def read(self, name: str) -> Mapping[str, Curve]:
        """Return the known versions of a curve, by the digest of their total."""
        return self._versions.get(name, {})

    def write(self, name: str, sha256: str, curve: Curve) -> None:
        """Add a version of a curve."""
        self._remember(name, sha256, curve)

    def _remember(self, name: str, sha256: str, curve: Curve) -> None:
        self._versions[name] = dict([*self._versions.get(name, {}).items(), (sha256, curve)][-NUM_VERSIONS:])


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
