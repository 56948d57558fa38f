"""Encode a site's sums as counters, and decode their total.

A real number becomes a fixed-point integer of several digits, one per counter, so that nobody needs to know its
magnitude beforehand. Sums of plain digits would show the carries between them, and so more than the total. Each site
therefore adds a large random number to each digit and subtracts it from the next lower one, at that digit's weight.
"""

from __future__ import annotations

import hashlib
import os

import numpy as np

from ....errors import InvalidUpdate
from ..answer import Integers
from ..shape import MAX_STEPS
from .method import Floats, Sums

NUM_DIGITS = 5
DIGIT_BITS = 24
FRACTION_BITS = 64
BLINDING_BITS = 25  # with DIGIT_BITS, one less than the bits of MAX_STEPS
MAX_REAL = 2.0**80  # about 1e24; the resolution is 2^-64, about 5e-20


def count_counters(num_counts: int, num_reals: int) -> int:
    """Return the length of an encoded sum. If it has reals, one counter says whether any was out of range."""
    return num_counts + NUM_DIGITS * num_reals + bool(num_reals)


def encode_sums(sums: Sums, seed: bytes | None = None) -> Integers:
    """Return a site's counters, or raise ``InvalidUpdate`` if a count is too large.

    A ``seed`` makes the result repeatable. It must be secret, and must not be used for other sums.
    """
    counts = np.asarray(sums.counts, np.int64)
    if np.abs(counts).max(initial=0) > MAX_STEPS:
        raise InvalidUpdate("a count of this site is too large for secure aggregation")
    if not len(sums.reals):
        return counts
    overflows = not (np.abs(sums.reals) <= MAX_REAL).all()
    reals = np.zeros(len(sums.reals)) if overflows else sums.reals
    return np.concatenate([counts, [int(overflows)], _blind(_split_digits(reals), seed or os.urandom(32)).ravel()])


def decode_sums(counters: Integers, num_counts: int, deviation: float = 0.0) -> Sums:
    """Decode the total of the sites' counters. All reals are NaN if a site had one that was out of range."""
    counts, rest = counters[:num_counts], counters[num_counts:]
    digits = rest[1:].reshape(-1, NUM_DIGITS).tolist()
    totals = (sum(digit << (DIGIT_BITS * place) for place, digit in enumerate(row)) for row in digits)
    reals = np.array([total / (1 << FRACTION_BITS) for total in totals], np.float64)
    if len(rest) and rest[0]:
        reals[:] = np.nan
    return Sums(counts=counts, reals=reals, deviation=deviation)


def _split_digits(reals: Floats) -> Integers:
    """Return each number's digits, lowest first, all with its sign. Every operation is exact in float64."""
    rest = np.rint(np.ldexp(reals, FRACTION_BITS))
    digits = np.empty((len(reals), NUM_DIGITS), np.int64)
    for place in range(NUM_DIGITS - 1):
        higher = np.trunc(np.ldexp(rest, -DIGIT_BITS))
        digits[:, place] = rest - np.ldexp(higher, DIGIT_BITS)
        rest = higher
    digits[:, -1] = rest
    return digits


def _blind(digits: Integers, seed: bytes) -> Integers:
    words = np.frombuffer(hashlib.shake_256(seed).digest(4 * len(digits) * (NUM_DIGITS - 1)), np.uint32)
    shifts = (words >> (32 - BLINDING_BITS)).astype(np.int64).reshape(len(digits), NUM_DIGITS - 1)
    digits[:, 1:] += shifts
    digits[:, :-1] -= shifts << DIGIT_BITS
    return digits
