"""Hold encoder outputs in memory, within a limit for the whole process."""

from __future__ import annotations

import logging
import threading
import weakref
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple, TypeVar

from torch import Tensor

from ....core.logs import log_event

log = logging.getLogger(__name__)

T = TypeVar("T")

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
        verdicts: The results of the cache's trial passes.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes, self.nbytes, self._job, self._was_full = max_bytes, 0, 0, False
        self.verdicts: dict[Hashable, bool] = {}
        self._entries: OrderedDict[bytes, _Entry] = OrderedDict()
        self._shared: weakref.WeakValueDictionary[Hashable, Any] = weakref.WeakValueDictionary()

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

    def pop(self, key: bytes) -> Any:
        """Remove an output and return it, or return None."""
        with _lock:
            if (entry := self._entries.pop(key, None)) is None:
                return None
            self.nbytes -= entry.nbytes
            return entry.output

    def add(self, key: bytes, output: Any, tensors: Sequence[Tensor]) -> None:
        """Keep an output if it fits. ``tensors`` are those that it holds."""
        nbytes = sum(tensor.nbytes + _LEAF_BYTES for tensor in tensors) or _LEAF_BYTES
        with _lock:
            _stores.add(self)
            self.pop(key)
            room = self.max_bytes - (count_stored_bytes() - self.nbytes)
            while self.nbytes + nbytes > room and self._is_oldest_unused():
                self.pop(next(iter(self._entries)))
            if self.nbytes + nbytes > room:
                self._report_full()
                return
            self._entries[key] = _Entry(output, nbytes, self._job)
            self.nbytes += nbytes

    def share(self, key: Hashable, value: T) -> T:
        """Return the value that other outputs already use for this key, or else ``value``."""
        with _lock:
            shared: T = self._shared.setdefault(key, value)
            return shared

    def _report_full(self) -> None:
        if not self._was_full:
            hint = "further examples are encoded in every step; raise the task's encoder_cache_bytes to avoid that"
            log_event(log, "dp_sgd_encoder_cache_full", logging.INFO, None, max_bytes=self.max_bytes, hint=hint)
        self._was_full = True

    def _is_oldest_unused(self) -> bool:
        return bool(self._entries) and next(iter(self._entries.values())).last_job < self._job
