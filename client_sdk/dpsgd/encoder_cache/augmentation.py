"""Detect random augmentation, which makes every read of an example a new one for the cache."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from ...training.loading import CPU, Batches
from ...training.rng import isolated_randomness
from ..checks.digests import hash_batch

_NUM_READS = 6
_MAX_VARIANTS = 4  # two random flips give this many, and the cache can hold them all


def is_augmented(data: Batches) -> bool:
    """Return whether the first example differs in almost every read."""
    host = replace(data, device=CPU, batched_reads="never")
    variants = set()
    for seed in range(_NUM_READS):
        with suppress(Exception), isolated_randomness(seed, CPU):  # training handles the task's errors
            variants.add(hash_batch(host.load([0])))
    return len(variants) > _MAX_VARIANTS
