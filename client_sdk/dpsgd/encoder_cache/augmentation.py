"""Detect random augmentation, which makes every read of an example a new one for the cache."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from itertools import islice

from ...training.batch_types import map_batch, remove_subclass
from ...training.loading import CPU, Batches
from ...training.rng import isolated_randomness
from ..checks.digests import hash_batch
from ..checks.probe import spread_indices

_NUM_EXAMPLES, _NUM_READS = 3, 6  # so that one unreadable or unusual record does not decide
_MAX_VARIANTS = 4  # two random flips give this many, and the cache can hold them all


def is_augmented(data: Batches) -> bool:
    """Return whether most of a few examples differ in almost every read."""
    host = replace(data, device=CPU, batched_reads="never")
    votes: list[bool] = []
    for index in islice(spread_indices(len(data.examples), _NUM_EXAMPLES), _NUM_EXAMPLES):
        votes.append(_varies(host, index))
        if max(votes.count(True), votes.count(False)) > _NUM_EXAMPLES // 2:
            break
    return votes.count(True) > votes.count(False)


def _varies(data: Batches, index: int) -> bool:
    variants = set()
    for seed in range(_NUM_READS):
        with suppress(Exception), isolated_randomness(seed, CPU):  # training handles the task's errors
            variants.add(hash_batch(map_batch(remove_subclass, data.load([index]))))
        if len(variants) + _NUM_READS - 1 - seed <= _MAX_VARIANTS:
            return False
    return True
