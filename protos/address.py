"""Parsing of ``host:port`` addresses, and detection of the HTTP proxy that gRPC uses."""

from __future__ import annotations

import os
import re
from typing import Final

from ..errors import ConfigError

MAX_ADDRESS_LENGTH = 320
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
            hint="write HOST:PORT, such as federation.example.org:8443",
        )
    return host.removeprefix("[").removesuffix("]"), int(port)


FOLLOWED: Final = ("grpc_proxy", "https_proxy", "http_proxy")  # gRPC uses the first that is set, even if empty
IGNORED: Final = ("HTTPS_PROXY", "HTTP_PROXY")  # gRPC reads only the lower-case environment variables


def is_proxy_set() -> bool:
    """Return whether gRPC uses a proxy for hosts that ``no_proxy`` does not list."""
    return bool(next((os.environ[name] for name in FOLLOWED if name in os.environ), ""))


def describe_ignored_proxy() -> str:
    """Return a warning if only an upper-case variable names a proxy. Its value may hold a password and is omitted."""
    name = next((name for name in IGNORED if os.environ.get(name)), None)
    if name is None or is_proxy_set():
        return ""
    return f"{name} is ignored and the connection is direct; set https_proxy, in lower case, to use that proxy"
