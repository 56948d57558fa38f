"""Run the reader's work on several cores. Arrow and NumPy release the GIL, so threads are enough."""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from ...core.memory import reuse_freed_blocks

Item = TypeVar("Item")
Result = TypeVar("Result")

_MIN_BYTES = 1 << 21  # a smaller file is not worth starting threads
_MAX_THREADS = 4  # each holds a block or a column, and the steps between them are serial
_pool: ContextVar[tuple[ThreadPoolExecutor, int] | None] = ContextVar("pool", default=None)


@contextmanager
def use_threads(num_bytes: int) -> Iterator[None]:
    """Let ``map_in_threads`` work on this much data. All steps share the threads, and so reuse their freed memory."""
    if num_bytes >= _MIN_BYTES:
        reuse_freed_blocks()
    cpus = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    if (threads := min(cpus, _MAX_THREADS)) == 1 or num_bytes < _MIN_BYTES:
        yield
        return
    pool = ThreadPoolExecutor(threads, "table-reader")
    token = _pool.set((pool, threads))
    try:
        yield
    finally:
        _pool.reset(token)
        pool.shutdown(cancel_futures=True)


def map_in_threads(function: Callable[[Item], Result], items: Iterable[Item]) -> Iterator[Result]:
    """Like ``map``, but within ``use_threads`` each thread works on one item in advance."""
    if (shared := _pool.get()) is None:
        yield from map(function, items)
        return
    pool, threads = shared
    pending: deque[Future[Result]] = deque()
    for item in items:
        pending.append(pool.submit(function, item))
        if len(pending) > threads:
            yield pending.popleft().result()
    while pending:
        yield pending.popleft().result()
