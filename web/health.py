"""Plain HTTP server for ``/livez``, ``/readyz`` and ``/metrics``.

It serves probes that cannot present a client certificate, and belongs on loopback or a pod's private network. The
server of prometheus-client gives every client a thread for as long as it likes. This one limits the number of
connections and the duration of each.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

from ..core.logs import log_event
from ..errors import ConfigError

MAX_CONNECTIONS = 4
EXCHANGE_SECONDS = 3.0  # deadline for a whole connection

log = logging.getLogger(__name__)


class HealthPages(ThreadingTCPServer):
    """Serves the pages in the background until ``stop`` is called. Port 0 selects a free one.

    Args:
        metrics: Returns the body of ``/metrics``. Called for each request.
        ready: Returns whether ``/readyz`` responds with 200 or 503. ``/livez`` always responds with 200.
        settings_file: The file that sets the address, for error messages.

    Raises:
        ConfigError: The address cannot be bound.
    """

    allow_reuse_address = daemon_threads = True
    request_queue_size = 128

    def __init__(
        self, host: str, port: int, *, metrics: Callable[[], bytes], ready: Callable[[], bool], settings_file: str
    ) -> None:
        self.metrics, self.ready, self._slots = metrics, ready, threading.Semaphore(MAX_CONNECTIONS)
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            super().__init__((host.strip("[]"), port), _Handler)
        except (OSError, OverflowError) as error:
            text = f"the health endpoints cannot listen on {host}:{port}: {getattr(error, 'strerror', error)}"
            raise ConfigError(text, hint=f"change web in {settings_file}") from None
        self.port: int = self.server_address[1]
        threading.Thread(target=self.serve_forever, name="health-pages", daemon=True).start()

    def stop(self) -> None:
        """Stop listening, and wait for the requests in progress."""
        _disconnect(self.socket)  # wakes serve_forever
        self.shutdown()
        self.server_close()
        for _ in range(MAX_CONNECTIONS):
            self._slots.acquire(timeout=EXCHANGE_SECONDS)

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._slots.acquire(timeout=2 * EXCHANGE_SECONDS):  # it fails only if the pages themselves hang
            super().process_request(request, client_address)
        else:
            self.close_request(request)

    def shutdown_request(self, request: Any) -> None:
        super().shutdown_request(request)
        self._slots.release()

    def finish_request(self, request: Any, client_address: Any) -> None:
        deadline = threading.Timer(EXCHANGE_SECONDS, _disconnect, [request])
        deadline.start()
        with suppress(OSError):  # the client has gone
            super().finish_request(request, client_address)
        deadline.cancel()


class _Handler(BaseHTTPRequestHandler):
    server: HealthPages

    def do_GET(self) -> None:
        try:
            status, body = self._route(self.path.partition("?")[0])
        except Exception as error:  # noqa: BLE001 - a probe must get a response after any error
            log_event(log, "health_page_failed", logging.ERROR, error)
            status, body = 500, b"the page failed; see the log\n"
        self.send_response_only(status)
        self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def _route(self, path: str) -> tuple[int, bytes]:
        if path == "/livez":
            return 200, b"alive\n"
        if path == "/readyz":
            return (200, b"ready\n") if self.server.ready() else (503, b"not ready\n")
        if path == "/metrics":
            return 200, self.server.metrics()
        return 404, b"not found; try /livez, /readyz or /metrics\n"

    def log_message(self, *_: Any) -> None:
        """Log no requests."""


def _disconnect(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
