"""The optional features that a site announces when it connects."""

from __future__ import annotations

from ....algorithms.compression.registry import list_codecs
from ....algorithms.registry import list_algorithms
from ....core.extras import can_encrypt
from ....protos.features import COLLUDING_ALL_BUT, HOMOMORPHIC


def list_features(colluding_all_but: int | None = None) -> frozenset[str]:
    """Return ``Hello.features``. The server compares them with what a plan needs.

    ``colluding_all_but`` is that key of the site's policy, to which the server adapts its sessions.
    """
    codecs = (f"compression:{name}" for name in list_codecs())
    algorithms = (f"algorithm:{name}" for name in list_algorithms())
    limits = [f"{COLLUDING_ALL_BUT}{colluding_all_but}"] if colluding_all_but else []
    extras = [HOMOMORPHIC] if can_encrypt() else []
    return frozenset({*algorithms, *codecs, *limits, *extras})
