"""Reuse what the frozen layers have computed for an example.

The tensors are stored under a digest of the example and of the frozen layers, and so are returned only for an
identical example. Each example is computed alone, so it gets the same tensors whether or not they were stored.
"""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress

import torch
from torch import Tensor, nn

from ....core.logs import log_event
from ..checks.digests import UncacheableError, hash_batch, hash_rows
from ..encoder_cache.encoders import FrozenParts, can_cache, list_state
from ..encoder_cache.store import OutputStore
from ..tracing.nodes import FROZEN, STATE, Outer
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
        self._tensors = [*parts.model.parameters(), *list_state(parts.model)]

    def identify(self, nodes: FrozenNodes, outer: Outer, numbers: Sequence[float]) -> bytes:
        """Return a digest of all that the frozen nodes read besides the example."""
        places = {tensor.untyped_storage()._cdata: place for place, tensor in enumerate(self._tensors)}
        read: list[object] = [self.parts.digest, nodes.digest, [numbers[index] for index in nodes.numbers]]
        for buffer, sources in nodes.outer.items():
            place = places.get(outer[buffer].untyped_storage()._cdata)
            is_covered = sources == FROZEN or (sources == STATE and place is not None and self._is_frozen(place))
            read.append(place if is_covered else outer[buffer].cpu())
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

    def attach(self, _purpose: str, **_options: object) -> AbstractContextManager[None]:
        return nullcontext()

    def _is_frozen(self, place: int) -> bool:
        return id(self._tensors[place]) in self.parts.tensors
