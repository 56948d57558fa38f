"""The server process as a service: stop signals, and notifications to systemd as specified in sd_notify(3)."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Final

from ...core.logs import log_event

log = logging.getLogger(__name__)

STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
SEND_TIMEOUT_SECONDS = 1.0
MAX_STATUS = 200  # characters in a status line


@dataclass(frozen=True, slots=True)
class Notifier:
    """Sender of service notifications.

    Each method returns whether its message was sent. None raises: an unreachable systemd must not stop the server.

    Attributes:
        address: Socket path, or ``@`` followed by an abstract socket name. If empty, nothing is sent.
        watchdog_seconds: Time without an ``alive`` call after which systemd restarts the service, or None.
    """

    address: str = ""
    watchdog_seconds: float | None = None

    def ready(self, status: str = "") -> bool:
        """Report that the database is open and the server accepts connections."""
        return self._send("READY=1", *_status(status))

    def stopping(self, status: str = "") -> bool:
        """Report that the server has started to drain."""
        return self._send("STOPPING=1", *_status(status))

    def status(self, status: str) -> bool:
        """Set the line that ``systemctl status`` shows."""
        return self._send(*_status(status))

    def alive(self) -> bool:
        """Reset the watchdog. Call this at least twice per ``watchdog_seconds``."""
        return self._send("WATCHDOG=1")

    def _send(self, *lines: str) -> bool:
        if not self.address or not lines:
            return False
        address = f"\0{self.address[1:]}" if self.address.startswith("@") else self.address
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
                channel.settimeout(SEND_TIMEOUT_SECONDS)
                channel.connect(address)
                channel.sendall("\n".join(lines).encode())
        except OSError:
            return False
        return True


def from_environment(environment: Mapping[str, str]) -> Notifier:
    """Create a notifier from systemd's environment variables. Without them it sends nothing."""
    address = environment.get("NOTIFY_SOCKET", "")
    if not address.startswith(("/", "@")):
        return Notifier()
    microseconds = environment.get("WATCHDOG_USEC", "")
    ours = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
    watched = ours and microseconds.isascii() and microseconds.isdigit() and int(microseconds) > 0
    return Notifier(address, int(microseconds) / 1e6 if watched else None)


def _status(text: str) -> tuple[str, ...]:
    # A newline would start another variable assignment.
    return (f"STATUS={' '.join(text.split())[:MAX_STATUS]}",) if text else ()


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
