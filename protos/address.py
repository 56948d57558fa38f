"""Parsing of ``host:port`` and ``wss://`` addresses, and detection of the HTTP proxy that gRPC uses."""

from __future__ import annotations

import ipaddress
import os
import re
from contextlib import suppress
from http import HTTPStatus
from typing import Final
from urllib.parse import SplitResult, urlsplit

from ..errors import ConfigError, ServerUnreachable

MAX_ADDRESS_LENGTH = 320
MAX_ADDRESSES = 8  # of a federation's servers
HTTPS_PORT: Final = 443  # also gRPC's default for a proxy's own port
TUNNEL_FOLDER_PREFIX: Final = "foedus-tunnel-"  # of the socket that gRPC dials for a wss:// address
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?\.?|\[[0-9A-Fa-f:.]+\]")
_TUNNEL = re.compile(rf"wss://(?P<host>{_HOST.pattern})(:(?P<port>[0-9]{{1,5}}))?(/[A-Za-z0-9._~/-]*)?")


def split_address(address: str) -> tuple[str, int]:
    """Return the host, without IPv6 brackets, and the port.

    Raises:
        ConfigError: The address is not ``HOST:PORT`` or ``[IPV6]:PORT``.
    """
    host, _, port = address.rpartition(":")
    usable = len(address) <= MAX_ADDRESS_LENGTH and _HOST.fullmatch(host) and re.fullmatch(r"[0-9]{1,5}", port)
    if not usable or not 0 < int(port) < 65536:
        raise ConfigError(
            f"{address!r:.80} is not the address of a server",
            hint="write HOST:PORT, such as federation.example.org:443",
        )
    return host.removeprefix("[").removesuffix("]"), int(port)


def is_tunnelled(address: str) -> bool:
    """Return whether a server's address is reached through a WebSocket."""
    return address.startswith("wss://")


def get_host_and_port(address: str) -> tuple[str, int]:
    """Like ``split_address``, for the address of a server, which may also be ``wss://HOST[:PORT][/PATH]``."""
    match = _TUNNEL.fullmatch(address) if len(address) <= MAX_ADDRESS_LENGTH else None
    try:
        if match and match["host"].startswith("["):
            ipaddress.IPv6Address(match["host"][1:-1])
        return split_address(f"{match['host']}:{match['port'] or HTTPS_PORT}" if match else address)
    except (ConfigError, ValueError):
        raise ConfigError(
            f"{address!r:.80} is not the address of a server",
            hint="write HOST:PORT, such as federation.example.org:443, or wss://HOST/PATH behind a proxy that ends TLS",
        ) from None


def is_loopback(address: str) -> bool:
    """Return whether an address leads to this machine's loopback interface."""
    host, _ = get_host_and_port(address)
    if host == "localhost":
        return True
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return False


FOLLOWED: Final = ("grpc_proxy", "https_proxy", "http_proxy")  # gRPC uses the first that is set, even if empty
IGNORED: Final = ("HTTPS_PROXY", "HTTP_PROXY")  # gRPC reads only the lower-case environment variables


def _read_proxy() -> SplitResult | None:
    """Return the proxy that gRPC uses for hosts that ``no_proxy`` does not list."""
    with suppress(ValueError):
        url = urlsplit(_read_first(*FOLLOWED))
        if url.scheme == "http" and url.hostname:
            return url
    return None


def find_proxy(host: str) -> SplitResult | None:
    """Return the URL of the HTTP proxy through which gRPC connects to a host, or None for a direct connection."""
    exempt = filter(None, map(str.strip, _read_first("no_grpc_proxy", "no_proxy").split(",")))
    return None if any(_covers(entry, host) for entry in exempt) else _read_proxy()


def _covers(entry: str, host: str) -> bool:
    """Return whether a ``no_proxy`` entry, which is a suffix or a CIDR range, includes a host."""
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:
        return host.lower().endswith(entry.lower())


def _read_first(*names: str) -> str:
    return next((os.environ[name] for name in names if name in os.environ), "")


def describe_ignored_proxy() -> str:
    """Return a warning if a variable names a proxy that gRPC ignores. Its value may hold a password and is omitted."""
    name = next((name for name in (*FOLLOWED, *IGNORED) if os.environ.get(name)), None)
    if name is None or _read_proxy():
        return ""
    if name in IGNORED:
        remedy = "set https_proxy, in lower case,"
    elif _read_first(*FOLLOWED):
        remedy = "write it as http://HOST:PORT"
    else:
        remedy = f"unset the empty {next(first for first in FOLLOWED if first in os.environ)}"
    return f"{name} is ignored and the connection is direct; {remedy} to use that proxy"


def describe_proxy_refusal(proxy: str, host: str, port: int, status: int) -> ServerUnreachable:
    """Return the error for the HTTP status with which a proxy has answered CONNECT."""
    target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    if status == HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
        return ServerUnreachable(
            f"the proxy {proxy} requires a valid user and password (HTTP {status})",
            hint=f"set https_proxy to http://USER:PASSWORD@{proxy}; only Basic authentication is supported",
        )
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return ServerUnreachable(
            f"the proxy {proxy} cannot reach {target} (HTTP {status})",
            hint="check that the server is running, and that the proxy may connect to its port",
        )
    hint = f"ask the proxy's administrator to allow CONNECT to {target}"
    if port != HTTPS_PORT:
        hint = f"many proxies allow only port {HTTPS_PORT}: ask the server administrator to serve on it, or {hint}"
    return ServerUnreachable(f"the proxy {proxy} refuses connections to {target} (HTTP {status})", hint=hint)
