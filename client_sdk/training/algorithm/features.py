"""The optional features that a site announces when it connects."""

from __future__ import annotations

from ....algorithms.compression.registry import list_codecs
from ....algorithms.registry import list_algorithms
from ....core.extras import can_encrypt
from ....protos.features import AUTO_COMPRESSION, COLLUDING_ALL_BUT, HOMOMORPHIC, OPTIMIZER_STATE, SAME_CODE
from ....protos.levels import ANNOUNCED_FEATURES
from ....protos.messages import BATCHES, INLINE_MODELS, SHARED_NOISE, SPLIT_LEARNING


def list_features(colluding_all_but: int | None = None) -> frozenset[str]:
    """Return ``Hello.features``. The server compares them with what a plan needs.

    ``colluding_all_but`` is that key of the site's policy, to which the server adapts its sessions.
    """
    codecs = (f"compression:{name}" for name in list_codecs())
    algorithms = (f"algorithm:{name}" for name in list_algorithms())
    limits = [f"{COLLUDING_ALL_BUT}{colluding_all_but}"] if colluding_all_but else []
    fixed = (OPTIMIZER_STATE, SHARED_NOISE, SPLIT_LEARNING, BATCHES, INLINE_MODELS)
    extras = [HOMOMORPHIC] if can_encrypt() else []
    extras += [AUTO_COMPRESSION, SAME_CODE, *ANNOUNCED_FEATURES]
    return frozenset({*algorithms, *codecs, *limits, *fixed, *extras})
