"""The thread pool that computes blocks of columns in parallel."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import TypeAlias, TypeVar

MAX_THREADS = 8

# Half-open range of columns: (start, stop).
Span: TypeAlias = tuple[int, int]
T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Threads:
    """Local thread pool. Threads run in parallel because the kernels release the GIL.

    Attributes:
        num_threads: Pool size. Defaults to the number of cores, up to MAX_THREADS.
    """

    num_threads: int | None = None

    def map(self, function: Callable[[Span], T], spans: Sequence[Span]) -> Iterator[T]:
        """Yield ``function(span)`` for each span, in order. With one thread or span, the caller does the work."""
        num_threads = min(self.num_threads or min(os.cpu_count() or 1, MAX_THREADS), len(spans))
        if num_threads < 2:
            yield from map(function, spans)
            return
        pool = ThreadPoolExecutor(num_threads, "aggregate")
        try:
            in_flight: deque[Future[T]] = deque()
            for span in spans:
                in_flight.append(pool.submit(function, span))
                if len(in_flight) > num_threads:
                    yield in_flight.popleft().result()
            while in_flight:
                yield in_flight.popleft().result()
        finally:
            pool.shutdown(cancel_futures=True)
