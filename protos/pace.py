"""Adaptive chunk sizes: large on fast links, and small on slow links so that progress stays visible."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from .channel import CHUNK_BYTES

FIRST_BYTES: Final = 64 << 10  # initial and minimum chunk size
QUICK_SECONDS: Final = 0.05
SLOW_SECONDS: Final = 0.5


@dataclass(slots=True)
class ChunkSizer:
    """Doubles the size after a fast chunk and halves it after a slow one, up to ``max_bytes()``.

    Deadlines count from the last chunk received, so a chunk must take far less time than any sensible deadline.
    """

    monotonic: Callable[[], float] = time.monotonic
    max_bytes: Callable[[], int] = lambda: CHUNK_BYTES
    _bytes: int = FIRST_BYTES
    _last_call: float | None = field(default=None)

    def next_bytes(self) -> int:
        """Return the size of the next chunk. Call it when the previous chunk has been sent."""
        now = self.monotonic()
        if self._last_call is not None:
            elapsed = now - self._last_call
            if elapsed < QUICK_SECONDS:
                self._bytes = min(CHUNK_BYTES, 2 * self._bytes)
            elif elapsed > SLOW_SECONDS:
                self._bytes = max(FIRST_BYTES, self._bytes // 2)
        self._last_call = now
        return max(FIRST_BYTES, min(self._bytes, self.max_bytes()))
