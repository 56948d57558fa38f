"""Agreement on each tensor's range, which shows the largest exponent among the sites but not whose it is.

A site's vote has a random word for every exponent up to its own, and zeros above. Votes are masked pairwise, so the
server sees only their sum. That is uniformly random up to the largest exponent, however many sites reach it.

Shape suffixes: T tensors, E exponents.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import numpy as np

from ...secrets import Secret
from ..abort import AbortCode, abort
from ..crypto.prg import Suite, apply_masks, stream
from ..parameters.narrow_words import MIN_EXPONENT, NUM_EXPONENTS, WIDE_EXPONENT, NarrowWords, Ranges


def encode_vote(
    exponents: Ranges, seed: Secret, *, add: Sequence[Secret], subtract: Sequence[Secret], suite: Suite
) -> bytes:
    """Return a site's masked vote. ``seed`` determines its random words, and the other seeds are pairwise masks."""
    random_TE = np.frombuffer(stream(seed)(4 * NUM_EXPONENTS * len(exponents)), "<u4").reshape(-1, NUM_EXPONENTS)
    is_reached_TE = np.arange(MIN_EXPONENT, WIDE_EXPONENT + 1) <= np.array(exponents)[:, None]
    words = (random_TE * is_reached_TE).astype("<u4").ravel()
    apply_masks(words, add=add, subtract=subtract, suite=suite)
    return words.tobytes()


def count_votes(votes: Iterable[bytes]) -> Ranges:
    """Return each tensor's largest exponent, or no ranges if a site needs wide words. Every vote must be present."""
    total_TE = np.sum([np.frombuffer(vote, "<u4") for vote in votes], axis=0, dtype=np.uint32).reshape(
        -1, NUM_EXPONENTS
    )
    largest_T = MIN_EXPONENT + (np.arange(NUM_EXPONENTS) * (total_TE != 0)).max(axis=1)
    return () if largest_T.max() == WIDE_EXPONENT else tuple(largest_T.tolist())


def encode_ranges(ranges: Ranges) -> bytes:
    """Encode one signed byte per tensor."""
    return np.array(ranges, np.int8).tobytes()


def decode_ranges(body: bytes, narrow: NarrowWords) -> Ranges:
    """Decode the ranges that the server announces.

    Raises:
        SecureSumFailed: "bad-message".
    """
    ranges = tuple(np.frombuffer(body, np.int8).tolist())
    if len(ranges) not in (0, len(narrow.tensor_sizes)) or not all(MIN_EXPONENT <= e < WIDE_EXPONENT for e in ranges):
        raise abort(AbortCode.BAD_MESSAGE, "the server's ranges for secure aggregation do not fit the model's tensors")
    return ranges
