"""The server process as a service: stop signals, and notifications to systemd."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

from ...core.logs import log_event
from .systemd import Notifier, from_environment

log = logging.getLogger(__name__)

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)


class StartAborted(Exception):
    """A stop was requested before the server had started to serve."""


@dataclass(slots=True)
class Service:
    """A process's link to its supervisor.

    Attributes:
        signalled: Set as soon as a stop signal arrives, even while the event loop is busy.
        draining: Set once the event loop has seen a stop signal, or another request to drain.
    """

    notifier: Notifier
    signalled: threading.Event = field(default_factory=threading.Event)
    draining: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def is_stopping(self) -> bool:
        """Whether a stop was requested in either way."""
        return self.signalled.is_set() or self.draining.is_set()

    async def serve(self, status: str) -> None:
        """Report that the server is ready, and wait until it must drain."""
        self.notifier.ready(status)
        try:
            await self.draining.wait()
        finally:
            self.notifier.stopping("draining")

    def _on_signal(self) -> None:
        if self.draining.is_set():
            os._exit(1)
        log_event(log, "drain_began")
        self.draining.set()


@asynccontextmanager
async def run_as_service() -> AsyncIterator[Service]:
    """Handle the stop signals and feed systemd's watchdog. The second signal exits at once.

    ``StartAborted`` ends the block normally.
    """
    service, loop = Service(from_environment(os.environ)), asyncio.get_running_loop()
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, service._on_signal)
        # The loop learns of signals through its wake-up descriptor, so its own Python handler can be replaced.
        signal.signal(number, lambda *_: service.signalled.set())
        signal.siginterrupt(number, False)
    # A server blocks both signals while it restarts itself. A local federation blocks only SIGINT, which must stay so.
    if signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ()):
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
    watchdog = asyncio.create_task(_feed_watchdog(service.notifier))
    try:
        yield service
    except StartAborted:
        service.notifier.stopping()
        log_event(log, "server_stopped")
    finally:
        watchdog.cancel()


@asynccontextmanager
async def abort_start_on(draining: asyncio.Event) -> AsyncIterator[None]:
    """Cancel the block and raise StartAborted if the event is set, so that a stop need not wait out an outage."""

    async def watch() -> None:
        await draining.wait()
        interruption.reschedule(0)

    watcher = asyncio.create_task(watch())
    try:
        async with asyncio.timeout(None) as interruption:
            yield
    except TimeoutError:
        if interruption.expired():
            raise StartAborted from None
        raise
    finally:
        watcher.cancel()


async def _feed_watchdog(notifier: Notifier) -> None:
    while notifier.watchdog_seconds is not None:
        notifier.alive()
        await asyncio.sleep(notifier.watchdog_seconds / 3)
