"""The keys of the records in a task's two sets. A key is a 64-bit hash of a person's ID or of a record's content."""

from __future__ import annotations

from typing import Self, TypeAlias

import numpy as np
import numpy.typing as npt

Keys: TypeAlias = npt.NDArray[np.uint64]


class SplitDigest(str):
    """The result of ``fingerprint_split``, with the keys of both sets, so that records can come and go."""

    __slots__ = ("held_out", "training")

    training: Keys
    held_out: Keys

    @classmethod
    def of(cls, digest: str, training: Keys, held_out: Keys) -> Self:
        """Attach the keys to the digest of a held-out set."""
        made = cls(digest)
        made.training, made.held_out = training, held_out
        return made


def mix_keys(keys: Keys) -> Keys:
    """Scramble 64-bit words with the SplitMix64 function (Steele et al. 2014)."""
    keys = keys + np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        keys = (keys ^ (keys >> np.uint64(shift))) * np.uint64(factor)
    return keys ^ (keys >> np.uint64(31))
