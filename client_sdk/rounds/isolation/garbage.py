"""Bound the memory that a worker process loses to reference cycles."""

from __future__ import annotations

import gc

import psutil

from ....core.memory import trim_heap

MAX_GROWTH_BYTES = 8 << 20


class GarbageLimit:
    """Frees memory between calls, with a full garbage collection if the process has grown.

    Hooks and optimizers keep a round's model alive in reference cycles. Python schedules full collections by the number
    of objects, not by their size, so with PyTorch loaded it would keep these models for hundreds of rounds. Collecting
    after every call would slow down short rounds.
    """

    def __init__(self) -> None:
        self._lowest_bytes = _measure_resident()  # since the last collection

    def release(self) -> None:
        """Return unused memory to the operating system."""
        trim_heap()  # freed activations would otherwise add to the next call's peak
        resident = _measure_resident()
        if resident > self._lowest_bytes + MAX_GROWTH_BYTES:
            gc.collect()
            trim_heap()
            self._lowest_bytes = _measure_resident()
        else:
            self._lowest_bytes = min(self._lowest_bytes, resident)


def _measure_resident() -> int:
    return int(psutil.Process().memory_info().rss)
