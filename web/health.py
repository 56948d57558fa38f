"""Plain HTTP server for ``/livez``, ``/readyz`` and ``/metrics``.

It serves probes that cannot present a client certificate, and belongs on loopback or a pod's private network. Each
connection carries one GET of bounded size. A fixed thread count and a deadline per connection limit the resources that
a slow or malicious client can hold.
"""

from __future__ import annotations

import logging
import selectors
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus

from ..core.logs import log_event
from ..errors import ConfigError

NUM_THREADS = 4
EXCHANGE_SECONDS = 3.0  # deadline for a whole connection
MAX_REQUEST_BYTES = 8_192
MAX_PORT = 65_535
METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
PLAIN_TYPE = "text/plain; charset=utf-8"

log = logging.getLogger(__name__)

Reply = tuple[HTTPStatus, str, bytes]


class HealthPages:
    """Threaded HTTP server for health checks and metrics.

    Args:
        metrics: Returns the body of ``/metrics``. Called for each request.
        ready: Returns whether ``/readyz`` responds with 200 or 503. ``/livez`` always responds with 200.
        exchange_seconds: Deadline for a whole connection.
        settings_file: The file that sets the address, for error messages.
    """

    def __init__(
        self,
        *,
        metrics: Callable[[], bytes],
        ready: Callable[[], bool],
        exchange_seconds: float = EXCHANGE_SECONDS,
        settings_file: str = "server.toml",
    ) -> None:
        self._settings_file = settings_file
        self._metrics = metrics
        self._ready = ready
        self._exchange_seconds = exchange_seconds
        self._sockets: tuple[socket.socket, socket.socket, socket.socket] | None = None
        self._threads: list[threading.Thread] = []

    def start(self, host: str, port: int) -> int:
        """Start serving and return the bound port, or raise ConfigError. Port 0 selects a free one."""
        if self._sockets is not None:
            raise RuntimeError("the health pages are already being served")
        host = host.removeprefix("[").removesuffix("]")
        if not 0 <= port <= MAX_PORT:
            raise ConfigError(f"the health endpoints cannot listen on port {port}: expected 0 to {MAX_PORT}")
        try:
            listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
        except OSError as error:
            reason = error.strerror or error
            raise ConfigError(
                f"the health endpoints cannot listen on {host}:{port}: {reason}",
                hint=f"change web in {self._settings_file}",
            ) from None
        listener.setblocking(False)
        stopper, stopped = socket.socketpair()  # on macOS, shutting a listener down does not interrupt accept()
        self._sockets = listener, stopper, stopped
        self._threads = [
            threading.Thread(target=self._serve, args=(listener, stopped), name=f"health-pages-{number}", daemon=True)
            for number in range(NUM_THREADS)
        ]
        for thread in self._threads:
            thread.start()
        bound: int = listener.getsockname()[1]
        return bound

    def stop(self) -> None:
        """Stop listening and wait for requests in progress. Do nothing if the server is not running."""
        if self._sockets is None:
            return
        listener, stopper, stopped = self._sockets
        stopper.send(b"\0")  # never read, so every thread sees it
        for thread in self._threads:
            thread.join(2 * self._exchange_seconds)
        for end in (listener, stopper, stopped):
            end.close()
        self._sockets, self._threads = None, []

    def _serve(self, listener: socket.socket, stopped: socket.socket) -> None:
        with selectors.PollSelector() as selector:
            for end in (listener, stopped):
                selector.register(end, selectors.EVENT_READ)
            while stopped.fileno() >= 0 and all(key.fileobj is listener for key, _ in selector.select()):
                try:
                    connection, _ = listener.accept()
                except BlockingIOError:  # another thread took the connection
                    continue
                except OSError:
                    time.sleep(0.05)  # out of file descriptors: wait for some to be closed
                    continue
                with connection, suppress(OSError):
                    self._exchange(connection, time.monotonic() + self._exchange_seconds)

    def _exchange(self, connection: socket.socket, deadline: float) -> None:
        request = _read_request(connection, deadline)
        if request is None:
            status, kind, body = HTTPStatus.REQUEST_HEADER_FIELDS_TOO_LARGE, PLAIN_TYPE, b"the request is too large\n"
        else:
            status, kind, body = self._respond(request)
        head = (
            f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: {kind}\r\nContent-Length: {len(body)}\r\n"
            "Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\nAllow: GET\r\nConnection: close\r\n\r\n"
        )
        connection.settimeout(_seconds_left(deadline))
        connection.sendall(head.encode() + body)
        connection.shutdown(socket.SHUT_WR)
        # Closing with unread bytes would reset the connection and lose the response.
        while _receive(connection, deadline):
            pass

    def _respond(self, request: bytes) -> Reply:
        fields = request.split(b"\r\n", 1)[0].split(b" ")
        if len(fields) != 3 or not fields[2].startswith(b"HTTP/1."):
            return HTTPStatus.BAD_REQUEST, PLAIN_TYPE, b"this is not an HTTP request\n"
        if fields[0] != b"GET":
            return HTTPStatus.METHOD_NOT_ALLOWED, PLAIN_TYPE, b"only GET is supported\n"
        try:
            return self._route(fields[1].split(b"?", 1)[0])
        except Exception as error:  # noqa: BLE001 - a probe must get a response after any error
            log_event(log, "health_page_failed", logging.ERROR, error)
            return HTTPStatus.INTERNAL_SERVER_ERROR, PLAIN_TYPE, b"the page failed; see the log\n"

    def _route(self, path: bytes) -> Reply:
        if path == b"/livez":
            return HTTPStatus.OK, PLAIN_TYPE, b"alive\n"
        if path == b"/readyz":
            if self._ready():
                return HTTPStatus.OK, PLAIN_TYPE, b"ready\n"
            return HTTPStatus.SERVICE_UNAVAILABLE, PLAIN_TYPE, b"not ready\n"
        if path == b"/metrics":
            return HTTPStatus.OK, METRICS_TYPE, self._metrics()
        return HTTPStatus.NOT_FOUND, PLAIN_TYPE, b"not found; try /livez, /readyz or /metrics\n"


def _read_request(connection: socket.socket, deadline: float) -> bytes | None:
    """Read the request line and headers, or return None if they exceed ``MAX_REQUEST_BYTES``."""
    received = b""
    while b"\r\n\r\n" not in received:
        if len(received) >= MAX_REQUEST_BYTES:
            return None
        part = _receive(connection, deadline)
        if not part:
            raise ConnectionResetError("the client disconnected during its request")
        received += part
    return received


def _receive(connection: socket.socket, deadline: float) -> bytes:
    connection.settimeout(_seconds_left(deadline))
    return connection.recv(MAX_REQUEST_BYTES)


def _seconds_left(deadline: float) -> float:
    """Return the seconds until the deadline, or raise TimeoutError if it has passed."""
    left = deadline - time.monotonic()
    if left <= 0:
        raise TimeoutError("the HTTP request took too long")
    return left
