"""What an operator's client must infer from the answers of an older server."""

from __future__ import annotations

from collections.abc import Iterable

from ...protos.levels import SERVER, Level, read_level
from ...protos.v1 import operations_pb2


def read_levels(server_level: int, sites: Iterable[operations_pb2.Site]) -> dict[str, Level]:
    """Return the levels of the server and of these sites. Servers before 0.6.0 state two features instead."""
    levels = {SERVER: read_level(server_level or Level.V0_5)}
    for site in sites:
        if site.level:
            levels[site.name] = read_level(site.level)
        elif not site.supports_agreement:
            levels[site.name] = Level.V0_3
        elif not site.supports_short_rounds:
            levels[site.name] = Level.V0_4
    return levels
