"""The optional features that a site announces when it connects."""

from __future__ import annotations

from ....algorithms.compression.registry import list_codecs
from ....algorithms.registry import list_algorithms
from ....core.extras import can_encrypt
from ....protos.features import COLLUDING_ALL_BUT, HOMOMORPHIC, TABLES_REPLACED


def list_features(colluding_all_but: int | None = None, tables_replaced: int = 0) -> frozenset[str]:
    """Return ``Hello.features``. The server compares them with what a plan needs.

    ``colluding_all_but`` is that key of the site's policy, to which the server adapts its sessions.
    ``tables_replaced`` is the result of ``read_replacement``.
    """
    codecs = (f"compression:{name}" for name in list_codecs())
    algorithms = (f"algorithm:{name}" for name in list_algorithms())
    numbers = {COLLUDING_ALL_BUT: colluding_all_but, TABLES_REPLACED: tables_replaced}
    limits = (f"{prefix}{number}" for prefix, number in numbers.items() if number)
    extras = [HOMOMORPHIC] if can_encrypt() else []
    return frozenset({*algorithms, *codecs, *limits, *extras})
