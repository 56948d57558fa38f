"""The server's implementation of each secure aggregation mode."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial

from ...core import extensions
from ..federation import Federation
from ..rounds.protection import ServerProtection
from .committee.mode import CommitteeProtection
from .plain.mode import PlainProtection
from .session.mode import SessionProtection

IMPLEMENTATIONS: dict[str, Callable[[Federation], ServerProtection]] = {
    "none": PlainProtection,
    "masks": SessionProtection,
    "committee": CommitteeProtection,
    "homomorphic": lambda fed: extensions.homomorphic.EncryptedRounds(fed),
}


def build_protections(fed: Federation) -> dict[str, Callable[[], ServerProtection]]:
    """Return a function for each mode that builds its object for one server, when it is first needed."""
    return {name: cache(partial(implementation, fed)) for name, implementation in IMPLEMENTATIONS.items()}
