"""Hold encoder outputs in memory, within a limit for the whole process."""

from __future__ import annotations

import logging
import threading
import weakref
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any, NamedTuple

from ....core.logs import log_event
from ...training.batch_types import batch_leaves

log = logging.getLogger(__name__)

_LEAF_BYTES = 1024  # allowance for the Python objects around each tensor

_lock = threading.RLock()
_stores: weakref.WeakSet[OutputStore] = weakref.WeakSet()


def count_stored_bytes() -> int:
    """Return the size of all stores in this process."""
    with _lock:
        return sum(store.nbytes for store in _stores)


class _Entry(NamedTuple):
    output: Any
    nbytes: int
    last_job: int


class OutputStore:
    """The cached outputs of one task, which are freed with it.

    Only outputs that the current job has not used are evicted. Plain LRU eviction would never give a hit in repeated
    passes over a dataset that does not fit.

    Attributes:
        max_bytes: Nothing is added that would take all stores of the process, such as a simulation's, beyond this size.
        nbytes: Size of this store.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes, self.nbytes, self._job, self._was_full = max_bytes, 0, 0, False
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()

    def begin_job(self) -> None:
        """Allow all present outputs to be evicted until they are used again."""
        self._job += 1

    def get(self, key: bytes) -> Any:
        """Return an output, which the caller must not modify, or None."""
        with _lock:
            if (entry := self._entries.pop(key, None)) is None:
                return None
            self._entries[key] = entry._replace(last_job=self._job)
            return entry.output

    def add(self, outputs: Mapping[bytes, Any]) -> None:
        """Keep as many of the outputs as fit."""
        with _lock:
            _stores.add(self)
            room = self.max_bytes - (count_stored_bytes() - self.nbytes)
            for key, output in outputs.items():
                nbytes = sum(getattr(leaf, "nbytes", 0) + _LEAF_BYTES for leaf in batch_leaves(output))
                while self.nbytes + nbytes > room and self._is_oldest_unused():
                    self.nbytes -= self._entries.popitem(last=False)[1].nbytes
                if self.nbytes + nbytes > room:
                    self._report_full()
                elif key not in self._entries:
                    self._entries[key] = _Entry(output, nbytes, self._job)
                    self.nbytes += nbytes

    def _report_full(self) -> None:
        if not self._was_full:
            hint = "further examples are encoded in every step; raise the task's encoder_cache_bytes to avoid that"
            log_event(log, "dp_sgd_encoder_cache_full", logging.INFO, None, max_bytes=self.max_bytes, hint=hint)
        self._was_full = True

    def _is_oldest_unused(self) -> bool:
        return bool(self._entries) and next(iter(self._entries.values())).last_job < self._job
