"""Parsing of ``host:port`` addresses, and detection of the HTTP proxy that gRPC uses."""

from __future__ import annotations

import ipaddress
import os
import re
from contextlib import suppress
from typing import Final
from urllib.parse import SplitResult, urlsplit

from ..errors import ConfigError

MAX_ADDRESS_LENGTH = 320
MAX_ADDRESSES = 8  # of a federation's servers
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9._-]*[A-Za-z0-9])?\.?|\[[0-9A-Fa-f:.]+\]")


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


def is_loopback(address: str) -> bool:
    """Return whether ``host:port`` is a loopback address."""
    host, _ = split_address(address)
    if host == "localhost":
        return True
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return False


FOLLOWED: Final = ("grpc_proxy", "https_proxy", "http_proxy")  # gRPC uses the first that is set, even if empty
IGNORED: Final = ("HTTPS_PROXY", "HTTP_PROXY")  # gRPC reads only the lower-case environment variables


def is_proxy_set() -> bool:
    """Return whether gRPC uses a proxy for hosts that ``no_proxy`` does not list."""
    return bool(_read_first(*FOLLOWED))


def find_proxy(host: str) -> SplitResult | None:
    """Return the URL of the HTTP proxy through which gRPC connects to a host, or None for a direct connection.

    Raises:
        ValueError: The URL is malformed.
    """
    url = urlsplit(_read_first(*FOLLOWED))
    exempt = filter(None, map(str.strip, _read_first("no_grpc_proxy", "no_proxy").split(",")))
    return url if url.scheme == "http" and url.hostname and not any(_covers(e, host) for e in exempt) else None


def _covers(entry: str, host: str) -> bool:
    """Return whether a ``no_proxy`` entry, which is a suffix or a CIDR range, includes a host."""
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False)
    except ValueError:
        return host.lower().endswith(entry.lower())


def _read_first(*names: str) -> str:
    return next((os.environ[name] for name in names if name in os.environ), "")


def describe_ignored_proxy() -> str:
    """Return a warning if only an upper-case variable names a proxy. Its value may hold a password and is omitted."""
    name = next((name for name in IGNORED if os.environ.get(name)), None)
    if name is None or is_proxy_set():
        return ""
    return f"{name} is ignored and the connection is direct; set https_proxy, in lower case, to use that proxy"
