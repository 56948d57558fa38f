"""The keys of the records in a task's two sets. A key is a 64-bit hash of a person's ID or of a record's content."""

from __future__ import annotations

from typing import Self, TypeAlias

import numpy as np
import numpy.typing as npt

Keys: TypeAlias = npt.NDArray[np.uint64]


class SplitDigest(str):
    """The result of ``fingerprint_split``, with the keys of both sets, so that records can come and go.

    Attributes:
        records: One key for each record of both sets, the same for equal rows. None stands for the two sets' keys.
        names_people: Whether the keys are those of people's IDs.
        has_random_training: Whether augmentation gives the training records other keys in every read.
        random_sample: If it does so for the held-out records, a digest of what stays the same in both sets.
    """

    training: Keys
    held_out: Keys
    records: Keys | None
    names_people: bool
    has_random_training: bool = False
    random_sample: str = ""

    @classmethod
    def of(
        cls, digest: str, training: Keys, held_out: Keys, records: Keys | None = None, *, names_people: bool = False
    ) -> Self:
        """Attach the keys to the digest of a held-out set."""
        made = cls(digest)
        made.training, made.held_out, made.records, made.names_people = training, held_out, records, names_people
        return made


def mix_keys(keys: Keys) -> Keys:
    """Scramble 64-bit words with the SplitMix64 function (Steele et al. 2014)."""
    keys = keys + np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        keys = (keys ^ (keys >> np.uint64(shift))) * np.uint64(factor)
    return keys ^ (keys >> np.uint64(31))
