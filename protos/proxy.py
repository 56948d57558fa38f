"""The environment variables from which gRPC takes an HTTP proxy."""

from __future__ import annotations

import os
from typing import Final

FOLLOWED: Final = ("grpc_proxy", "https_proxy", "http_proxy")  # the first that is set decides, even if it is empty
IGNORED: Final = ("HTTPS_PROXY", "HTTP_PROXY")


def is_proxy_set() -> bool:
    """Return whether gRPC uses a proxy for hosts that ``no_proxy`` does not list."""
    return bool(next((os.environ[name] for name in FOLLOWED if name in os.environ), ""))


def describe_ignored_proxy() -> str:
    """Return a warning if only an upper-case variable names a proxy. Its value may hold a password and is omitted."""
    name = next((name for name in IGNORED if os.environ.get(name)), None)
    if name is None or is_proxy_set():
        return ""
    return f"{name} is ignored and the connection is direct; set https_proxy, in lower case, to use that proxy"
