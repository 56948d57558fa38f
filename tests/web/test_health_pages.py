"""HTTP health endpoints over a real socket, with valid, malformed, slow and disconnecting clients."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import pytest
from foedus.errors import ConfigError
from foedus.server.monitoring.metrics import new_metrics
from foedus.web import health
from foedus.web.health import MAX_CONNECTIONS, HealthPages


@dataclass
class Served:
    port: int
    ready: bool | Exception = False

    def is_ready(self) -> bool:
        if isinstance(self.ready, Exception):
            raise self.ready
        return self.ready


def serve(host: str, port: int, metrics=bytes, ready=bool) -> HealthPages:
    return HealthPages(host, port, metrics=metrics, ready=ready, settings_file="server.toml")


@pytest.fixture
def served() -> Iterator[Served]:
    served = Served(0)
    pages = serve("127.0.0.1", 0, new_metrics("1.2.3").page, served.is_ready)
    served.port = pages.port
    yield served
    pages.stop()


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=20)


def exchange(port: int, request: bytes) -> tuple[int, bytes, bytes]:
    """Status, head and body of the answer to raw bytes; status 0 for none."""
    with connect(port) as connection:
        connection.sendall(request)
        answer = b""
        with suppress(ConnectionResetError):  # if the server has not read the whole request
            while part := connection.recv(65_536):
                answer += part
    head, _, body = answer.partition(b"\r\n\r\n")
    if not head.startswith(b"HTTP/"):
        return 0, b"", answer
    assert f"Content-Length: {len(body)}".encode() in head
    return int(head.split(b" ")[1]), head, body


def get(port: int, path: str) -> tuple[int, bytes, bytes]:
    return exchange(port, f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode())


def test_alive_while_not_ready(served: Served) -> None:
    assert get(served.port, "/livez")[::2] == (200, b"alive\n")
    assert get(served.port, "/readyz")[::2] == (503, b"not ready\n")
    served.ready = True
    assert get(served.port, "/readyz?verbose")[::2] == (200, b"ready\n")


def test_metrics(served: Served) -> None:
    status, head, body = get(served.port, "/metrics")
    assert status == 200
    assert b"Content-Type: text/plain; version=0.0.4; charset=utf-8" in head
    assert b'version="1.2.3"} 1.0' in body


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", 404),
        (b"GET /livez/../metrics HTTP/1.1\r\n\r\n", 404),
        (b"POST /livez HTTP/1.1\r\nContent-Length: 3\r\n\r\nabc", 501),
        (b"\r\n\r\n", 0),
        pytest.param(b"GET /" + b"x" * 66_000, 414, id="long path"),
        pytest.param(b"GET /livez HTTP/1.1\r\n" + b"X: y\r\n" * 200, 431, id="many headers"),
    ],
)
def test_other_requests_are_refused(served: Served, request_bytes: bytes, status: int) -> None:
    assert exchange(served.port, request_bytes)[0] == status
    assert get(served.port, "/livez")[0] == 200


def test_a_probe_that_fails_says_500_and_no_more(served: Served) -> None:
    served.ready = ZeroDivisionError("the password is hunter2")
    status, head, body = get(served.port, "/readyz")
    assert status == 500
    assert b"hunter2" not in head + body
    assert get(served.port, "/livez")[0] == 200


def test_a_request_in_pieces_is_put_together(served: Served) -> None:
    with connect(served.port) as connection:
        for part in (b"GET /li", b"vez HTTP/1.1\r\n", b"\r\n"):
            connection.sendall(part)
        assert connection.recv(65_536).startswith(b"HTTP/1.0 200 OK\r\n")


@pytest.mark.slow
def test_slow_clients_on_every_thread_are_cut_off(served: Served, monkeypatch) -> None:
    monkeypatch.setattr(health, "EXCHANGE_SECONDS", 0.5)
    slow = [connect(served.port) for _ in range(2 * MAX_CONNECTIONS)]
    for connection in slow:
        connection.sendall(b"GET /livez HTTP/1.1\r\nX: ")
    # Answered once the deadline has freed the threads, although no slow client ever went away.
    assert get(served.port, "/livez")[0] == 200
    for connection in slow:
        with connection, suppress(ConnectionResetError):
            assert connection.recv(1) == b""


def test_a_client_that_leaves_at_once_harms_nobody(served: Served) -> None:
    for _ in range(20):
        connect(served.port).close()
    assert get(served.port, "/livez")[0] == 200


def test_stopping_frees_the_port() -> None:
    pages = serve("127.0.0.1", 0)
    assert get(pages.port, "/livez")[0] == 200
    pages.stop()
    with pytest.raises(ConnectionRefusedError):
        connect(pages.port)
    serve("127.0.0.1", pages.port).stop()


def test_a_port_in_use_is_named(served: Served) -> None:
    with pytest.raises(ConfigError, match=f"cannot listen on 127.0.0.1:{served.port}: Address already in use"):
        serve("127.0.0.1", served.port)


@pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="this machine has no IPv6")
@pytest.mark.parametrize("host", ["::1", "[::1]"])
def test_ipv6_with_and_without_brackets(host: str) -> None:
    pages = serve(host, 0)
    socket.create_connection(("::1", pages.port), timeout=20).close()
    pages.stop()


@pytest.mark.parametrize(("host", "port"), [("no.such.host.invalid", 0), ("127.0.0.1", 99_999)])
def test_an_impossible_address_is_a_configuration_error(host: str, port: int) -> None:
    with pytest.raises(ConfigError, match="cannot listen"):
        serve(host, port)
