"""Background transfers of secret shares that are too large for a message."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field

from ....protos.messages import SecureMessage, Work


@dataclass(slots=True)
class BackgroundTransfers:
    """File transfers for protocol messages, at most one per ``Work`` because the server waits for each reply."""

    _running: dict[Work, tuple[SecureMessage, asyncio.Task[None]]] = field(default_factory=dict)

    def begin(self, message: SecureMessage, transfer: Callable[[], Coroutine[None, None, None]]) -> None:
        """Start the transfer for a message, unless it is running: the server repeats messages on reconnection."""
        work = message.work
        if work in self._running and self._running[work][0] == message:
            return
        self.stop(work)
        task = asyncio.create_task(transfer())
        self._running[work] = message, task
        task.add_done_callback(lambda done: self._remove(work, done))

    def stop(self, work: Work) -> None:
        """Cancel the transfer for ``work``, if any."""
        if work in self._running:
            self._running.pop(work)[1].cancel()

    def forget(self, run: str, through: int) -> None:
        """Cancel a run's transfers up to and including round ``through``."""
        for work in [work for work in self._running if work.run == run and work.round <= through]:
            self.stop(work)

    async def interrupt(self) -> None:
        """Cancel all transfers for shutdown."""
        tasks = [task for _, task in self._running.values()]
        for work in list(self._running):
            self.stop(work)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _remove(self, work: Work, task: asyncio.Task[None]) -> None:
        if work in self._running and self._running[work][1] is task:
            del self._running[work]
