"""The health pages of a server process, which are served from its start, also while it is a standby."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from ... import __version__
from ...core.logs import log_event
from ...protos.address import is_loopback
from ...web.health import HealthPages
from .metrics import new_metrics

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Status:
    """The state behind ``/readyz`` and ``/metrics``.

    Attributes:
        port: The bound port of the pages.
        ready: Whether the server has recovered and is not draining.
        metrics: Renders ``/metrics``. Until the server is active, there are only those of the process.
    """

    port: int = 0
    ready: bool = False
    metrics: Callable[[], bytes] = field(default_factory=lambda: new_metrics(__version__).standby_page)


@asynccontextmanager
async def serve_status(web: str) -> AsyncIterator[Status]:
    """Serve the pages at ``HOST:PORT`` until the block exits. Raise ConfigError if it cannot be bound."""
    status, (host, _, port) = Status(), web.rpartition(":")
    if not is_loopback(web if not web.endswith(":0") else f"{host}:1"):
        log_event(log, "health_pages_exposed", logging.WARNING, address=web)
    pages = HealthPages(
        host, int(port), metrics=lambda: status.metrics(), ready=lambda: status.ready, settings_file="server.toml"
    )
    status.port = pages.port
    try:
        yield status
    finally:
        # Stop on another thread: a /metrics request in progress may be waiting for the event loop.
        await asyncio.to_thread(pages.stop)
