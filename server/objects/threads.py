"""Threads for blocking requests to the object store."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")

MAX_REQUESTS = 8


class RequestThreads:
    """Runs a bounded number of requests at a time.

    The loop's default executor would let a store that hangs block all hashing and aggregation, and any executor would
    let it delay the exit of the process.
    """

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(MAX_REQUESTS)

    async def run(self, request: Callable[[], T], undo: Callable[[], object] | None = None) -> T:
        """Return ``request()``. If the call is cancelled, the request runs to its end, and ``undo`` follows it."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def work() -> None:
            try:
                future.set_result(request())
            except BaseException as error:  # noqa: BLE001  (raised by the caller)
                future.set_exception(error)

        async with self._slots:
            threading.Thread(target=contextvars.copy_context().run, args=(work,), name="objects", daemon=True).start()
            try:
                return await asyncio.wrap_future(future)
            except asyncio.CancelledError:
                if undo is not None:
                    future.add_done_callback(lambda _: undo())
                raise
