"""Open a connection through the HTTP proxy that gRPC uses, to explain why the proxy refuses it."""

from __future__ import annotations

import asyncio
import base64
from http import HTTPStatus
from typing import Final
from urllib.parse import SplitResult, unquote

from ....errors import ServerUnreachable
from ....protos.address import find_proxy, split_address

HTTPS_PORT: Final = 443  # also gRPC's default for the proxy's own port


async def open_connection(address: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to an address, through the proxy if one applies.

    Raises:
        ServerUnreachable: The proxy cannot be reached, or opens no tunnel.
        OSError, ValueError, EOFError, LimitOverrunError: The connection failed, or the response is malformed.
    """
    host, port = split_address(address)
    proxy = find_proxy(host)
    if proxy is None:
        return await asyncio.open_connection(host, port)
    name = proxy.netloc.rpartition("@")[2]  # without the password
    try:
        reader, writer = await asyncio.open_connection(proxy.hostname, proxy.port or HTTPS_PORT)
    except OSError as error:
        raise ServerUnreachable(
            f"the proxy {name} cannot be reached: {error}", hint="check the host and the port in https_proxy"
        ) from None
    try:
        writer.write(_format_request(proxy, address))
        _, status, *_ = (await reader.readuntil(b"\r\n\r\n")).split()
        _require_tunnel(name, address, int(status))
    except BaseException:
        writer.transport.abort()
        raise
    return reader, writer


def _format_request(proxy: SplitResult, address: str) -> bytes:
    lines = [f"CONNECT {address} HTTP/1.0", f"Host: {address}"]
    if proxy.username:
        user = unquote(proxy.netloc.rpartition("@")[0])
        lines.append(f"Proxy-Authorization: Basic {base64.b64encode(user.encode()).decode()}")
    return "\r\n".join([*lines, "", ""]).encode()


def _require_tunnel(proxy: str, address: str, status: int) -> None:
    if HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
        return
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        raise ServerUnreachable(
            f"the proxy {proxy} requires a valid user and password (HTTP {status})",
            hint=f"set https_proxy to http://USER:PASSWORD@{proxy}; only Basic authentication is supported",
        )
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        raise ServerUnreachable(
            f"the proxy {proxy} cannot reach {address} (HTTP {status})",
            hint="check that the server is running, and that the proxy may connect to its port",
        )
    hint = f"ask the proxy's administrator to allow CONNECT to {address}"
    if split_address(address)[1] != HTTPS_PORT:
        hint = f"many proxies allow only port {HTTPS_PORT}: ask the operator to serve on it, or {hint}"
    raise ServerUnreachable(f"the proxy {proxy} refuses connections to {address} (HTTP {status})", hint=hint)
