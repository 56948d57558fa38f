"""Reuse what the frozen layers have computed for an example.

The tensors are stored under a digest of the example and of the frozen layers, and so are returned only for an
identical example. Each example is computed alone, so it gets the same tensors whether or not they were stored.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from copy import copy

import torch
from torch import Tensor, nn

from ....core.logs import log_event
from ..checks.digests import UncacheableError, hash_batch, hash_rows
from ..encoder_cache.calls import CachedCalls, StaleCourse
from ..encoder_cache.encoders import FrozenParts, can_cache, find_storage
from ..encoder_cache.store import OutputStore
from ..tracing.nodes import RANDOM, Outer
from .frozen_nodes import FrozenNodes

log = logging.getLogger(__name__)


def open_cache(model: nn.Module, store: OutputStore, base: bytes = b"") -> FrozenOutputs | None:
    """Return a job's cache, or None if the model has too few frozen weights. See ``FrozenParts`` for ``base``."""
    if store.max_bytes and can_cache(model):
        with suppress(UncacheableError):
            cache = FrozenOutputs(FrozenParts(model, base), store)
            store.begin_job()
            return cache
    return None


class FrozenOutputs:
    """The cache of one model during one job."""

    def __init__(self, parts: FrozenParts, store: OutputStore) -> None:
        self.parts, self.store = parts, store
        self._stale: Hashable = None

    def identify(self, nodes: FrozenNodes, outer: Outer, numbers: Sequence[float]) -> bytes:
        """Return a digest of all that the frozen nodes read besides the example."""
        read: list[object] = [self.parts.digest, nodes.digest, [numbers[index] for index in nodes.numbers]]
        for buffer in nodes.outer:
            place = self.parts.places.get(outer[buffer].untyped_storage()._cdata)
            read.append(outer[buffer].cpu() if place is None else place)
        if nodes.digest not in self.store.verdicts:
            self.store.verdicts[nodes.digest] = True
            log_event(log, "dp_sgd_encoders_cached", logging.INFO, operators=len(nodes.program.instructions))
        return hash_batch(read)

    def fetch(
        self, scope: bytes | None, inputs: Mapping[int, Tensor], encode: Callable[[dict[int, Tensor]], list[Tensor]]
    ) -> list[Tensor]:
        """Return the outputs for each row of ``inputs``, stacked. Without a ``scope``, the store is not used.

        ``encode`` computes those of a single row.
        """
        size = len(next(iter(inputs.values())))
        digests = hash_rows([values_B.cpu() for values_B in inputs.values()], size)
        keys = [hashlib.sha256((scope or b"") + digest).digest() for digest in digests]
        found = {key: entry for key in keys if scope and (entry := self.store.get(key))}
        if missing := {key: row for row, key in enumerate(keys) if key not in found}:
            rows = [
                encode({at: values_B[row : row + 1] for at, values_B in inputs.items()}) for row in missing.values()
            ]
            columns = [torch.cat(column).cpu() for column in zip(*rows, strict=True)]  # waits for the device once each
            for row, key in enumerate(missing):
                found[key] = [column[row].clone() for column in columns]
                if scope:
                    self.store.add(key, found[key], found[key])
        return [torch.stack(column) for column in zip(*(found[key] for key in keys), strict=True)]

    def open_calls(self, *, by_row: bool = False) -> CachedCalls:
        """Return the cache for calls of the model that are not private."""
        return CachedCalls(self.parts, self.store, by_row=by_row)

    @contextmanager
    def attach_alone(self, example: Hashable, seed_1: Tensor | None = None) -> Iterator[None]:
        """Cache the model's calls in a private pass of one example. ``seed_1`` is that of its random numbers.

        ``example`` keeps examples apart that differ only in what the model is not given, such as their labels.

        Raises:
            StaleCourse: the caller must restore the model and repeat the block, which then does not raise this.
        """
        follows, self._stale = example != self._stale, None
        seeds = {} if seed_1 is None else {find_storage(seed_1): RANDOM}
        parts = copy(self.parts)
        parts.sources = parts.sources | seeds
        try:
            with CachedCalls(parts, self.store, example, by_row=False, follows=follows).attach():
                yield
        except StaleCourse:
            self._stale = example
            raise
