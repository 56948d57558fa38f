"""The server's end of the tunnel. It connects each WebSocket to its own gRPC port, whatever the request says."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing, suppress
from http import HTTPStatus
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address
from typing import Final
from urllib.parse import urlsplit

from websockets.asyncio.server import Server, ServerConnection, serve
from websockets.http11 import Request, Response

from ...protos.address import split_address
from ...server.hosting.standby.preflight import describe_busy_port
from .pipe import CHUNK_BYTES, OPTIONS, pipe, run_in_background

CLOSE_SECONDS: Final = 2.0

Networks = Sequence[IPv4Network | IPv6Network]


@asynccontextmanager
async def open_relay(
    listen: str, grpc_host: str, grpc_port: int, ingress: Networks, origins: dict[str, str]
) -> AsyncIterator[None]:
    """Accept WebSockets at ``listen`` until the block exits. Raise ConfigError if it cannot be bound.

    Args:
        listen: The ``HOST:PORT`` to which the ingress forwards.
        grpc_host: The host that the gRPC server binds.
        grpc_port: Its port.
        ingress: The addresses whose ``X-Forwarded-For`` is believed.
        origins: Receives the caller of each open connection, by the peer that gRPC sees.
    """
    target = "127.0.0.1" if grpc_host in ("0.0.0.0", "::") else grpc_host  # noqa: S104

    async def accept(websocket: ServerConnection) -> None:
        forwarded = websocket.request.headers.get_all("X-Forwarded-For") if websocket.request else []
        caller = find_caller(websocket.remote_address[0], forwarded, ingress)
        reader, writer = await asyncio.open_connection(target, grpc_port, limit=CHUNK_BYTES)
        host, port, *_ = writer.get_extra_info("sockname")
        peer = _format_peer(_parse_address(host), port)
        origins[peer] = _format_peer(caller, 0)
        with closing(writer):
            try:
                await pipe(websocket, reader, writer)
            finally:
                del origins[peer]

    async def start() -> Server:
        options = OPTIONS | {"process_request": _answer_health_check, "ping_interval": None, "server_header": None}
        return await serve(accept, *split_address(listen), **options)

    async def stop() -> None:
        server.close(close_connections=False)  # gRPC has closed its ends, so they deliver their last bytes and close
        with suppress(TimeoutError):
            await asyncio.wait_for(server.wait_closed(), CLOSE_SECONDS)
        for websocket in server.connections:
            websocket.transport.abort()

    try:
        server = await asyncio.wrap_future(run_in_background(start()))
    except OSError:
        raise describe_busy_port(listen, "tunnel_listen") from None
    try:
        yield
    finally:
        await asyncio.wrap_future(run_in_background(stop()))


def find_caller(peer: str, forwarded: Sequence[str], ingress: Networks) -> IPv4Address | IPv6Address:
    """Follow ``X-Forwarded-For`` back from the peer, and return the first address that is not in ``ingress``.

    Each hop appends the address that it sees. The caller can write anything before its own.
    """
    address, entries = _parse_address(peer), ",".join(forwarded).split(",")
    with suppress(ValueError):
        while entries and any(address in network for network in ingress):
            last = entries.pop().strip()
            has_port = last.startswith("[") or last.count(":") == 1
            address = _parse_address(urlsplit(f"//{last}").hostname or "" if has_port else last)
    return address


def _answer_health_check(connection: ServerConnection, request: Request) -> Response | None:
    """Answer a plain request with 200. A WebSocket request that has lost its ``Upgrade`` header still gets 426."""
    return None if "Sec-WebSocket-Key" in request.headers else connection.respond(HTTPStatus.OK, "ok\n")


def _parse_address(text: str) -> IPv4Address | IPv6Address:
    address = ip_address(text.partition("%")[0])
    return address.ipv4_mapped or address if isinstance(address, IPv6Address) else address


def _format_peer(address: IPv4Address | IPv6Address, port: int) -> str:
    return f"ipv4:{address}:{port}" if address.version == 4 else f"ipv6:[{address}]:{port}"
