"""Open the WebSocket through a forward proxy and the server's ingress, and name the hop that fails.

This outer connection protects nothing. It trusts the system's certificate authorities, so a proxy may end it.
"""

from __future__ import annotations

import errno
import socket
import ssl
from dataclasses import dataclass
from functools import cache
from http import HTTPStatus
from ipaddress import ip_address, ip_network
from typing import Final, Literal
from urllib.request import getproxies, proxy_bypass

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import InvalidProxy, InvalidProxyStatus, InvalidStatus, ProxyError, WebSocketException

from ...errors import ConnectionFailed, ServerUnreachable
from ...protos.address import describe_proxy_refusal, get_host_and_port
from .pipe import OPTIONS

OPEN_SECONDS: Final = 15.0  # shorter than gRPC's connection timeout, so that the failed call can name the hop
PING_SECONDS: Final = 5.0  # keeps an idle connection open at the proxies
_NO_ROUTE: Final = (errno.ECONNREFUSED, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.EADDRNOTAVAIL, None)
_PROXY_HINT: Final = "set https_proxy to http://HOST:PORT, or to http://USER:PASSWORD@HOST:PORT"
_INGRESS_HINT: Final = "ask the server administrator to check the ingress, and your IT that its proxy allows WebSockets"

Hop = Literal["proxy", "network", "tls", "ingress"]


@dataclass(eq=False)
class HopFailed(Exception):
    """The failure of one hop. ``hop`` is its name in ``foedus site doctor``."""

    hop: Hop
    error: ConnectionFailed


class _Connect(connect):
    def process_redirect(self, exc: Exception) -> Exception:
        """Follow no redirect: a site connects only to the address that its administrator has allowed."""
        return exc


async def open_websocket(address: str) -> ClientConnection:
    """Connect to a ``wss://`` address, or raise HopFailed."""
    proxy = _find_proxy(address)
    try:
        return await _Connect(
            address,
            ssl=_load_authorities(ssl.get_default_verify_paths()),
            proxy=proxy,
            open_timeout=OPEN_SECONDS,
            ping_interval=PING_SECONDS,
            **OPTIONS,
        )
    except (OSError, ValueError, ImportError, EOFError, WebSocketException) as error:
        if isinstance(error, ssl.SSLCertVerificationError):
            _load_authorities.cache_clear()  # a running site notices an authority that is then installed
        raise _explain(error, address, _name_proxy(proxy)) from None


async def find_failed_hop(address: str) -> HopFailed | None:
    """Open and close a WebSocket, and return the failure if there is one."""
    try:
        await (await open_websocket(address)).close()
    except HopFailed as failed:
        return failed
    return None


def describe_route(address: str) -> str:
    """Say through which proxy an address is reached."""
    proxy = _name_proxy(_find_proxy(address))
    return f"{address} is reached {f'through the proxy {proxy}' if proxy else 'without a proxy'}"


@cache
def _load_authorities(_paths: ssl.DefaultVerifyPaths) -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the default of Python 3.13, which many inspecting proxies fail
    return context


def _find_proxy(address: str) -> str | None:
    host, port = get_host_and_port(address)
    proxies = getproxies()
    is_exempt = proxy_bypass(f"{host}:{port}") or any(
        _is_in_range(host, one) for one in proxies.get("no", "").split(",")
    )
    proxy = None if is_exempt else proxies.get("https")
    return f"http://{proxy}" if proxy and "://" not in proxy else proxy  # as curl and pip read it


def _is_in_range(host: str, entry: str) -> bool:
    """Return whether an entry of ``no_proxy`` is a CIDR range with this host. ``proxy_bypass`` compares only names."""
    try:
        return ip_address(host) in ip_network(entry.strip(), strict=False)
    except ValueError:
        return False


def _name_proxy(url: str | None) -> str:
    """Return a proxy's host and port, without its password."""
    return (url or "").partition("://")[2].rpartition("@")[2].rstrip("/")


def _explain(error: Exception, address: str, proxy: str) -> HopFailed:
    def fail(hop: Hop, message: str, hint: str) -> HopFailed:
        return HopFailed(hop, ServerUnreachable(message, hint=hint))

    host, port = get_host_and_port(address)
    route = f"{address}, through the proxy {proxy}," if proxy else address
    match error:
        case ssl.SSLCertVerificationError():
            message = f"{route} has a certificate that this machine does not trust: {error.verify_message}"
            hint = (
                "if your proxy inspects TLS, add its authority to the system's certificates, or name a file that has "
                "it in SSL_CERT_FILE; otherwise check the clock, and tell the server administrator"
            )
            return fail("tls", message, hint)
        case ssl.SSLError():
            return fail("tls", f"{route} fails the TLS handshake: {error.reason}", "check that the port serves HTTPS")
        case InvalidProxy() | ValueError() | ImportError():  # their messages can quote the password
            return fail("proxy", "https_proxy is not the URL of an HTTP proxy", _PROXY_HINT)
        case InvalidProxyStatus():
            return HopFailed("proxy", describe_proxy_refusal(proxy, host, port, error.response.status_code))
        case ProxyError():
            return fail("proxy", f"{proxy} does not answer as an HTTP proxy does", _PROXY_HINT)
        case InvalidStatus():
            status = error.response.status_code
            cause, hint = _explain_status(status)
            return fail("ingress", f"{route} answers with HTTP {status}: {cause}", hint)
        case WebSocketException():
            return fail("ingress", f"{route} does not open a WebSocket: {error!s:.200}", _INGRESS_HINT)
        case TimeoutError():
            hint = "allow that connection in the firewall, and check https_proxy"
            return fail("network", f"{route} does not answer within {OPEN_SECONDS:.0f} s", hint)
        case OSError() if not isinstance(error, ConnectionResetError) and (
            isinstance(error, socket.gaierror) or error.errno in _NO_ROUTE  # None if several IP addresses have failed
        ):
            if proxy:
                return fail("proxy", f"the proxy {proxy} cannot be reached: {error}", _PROXY_HINT)
            hint = "check the address and that the ingress is running; if you need a proxy, set https_proxy"
            return fail("network", f"{address} cannot be reached: {error}", hint)
    return fail("network", f"{route} was cut off while connecting", "check whether a firewall or a proxy blocks it")


def _explain_status(status: int) -> tuple[str, str]:
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        hint = "check that the server is running, and that the ingress forwards to its tunnel_listen"
        return "the ingress cannot reach the server", hint
    if status == HTTPStatus.UPGRADE_REQUIRED:
        return "a proxy has dropped the headers Upgrade and Connection", _INGRESS_HINT
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        return "a proxy or the ingress forbids the WebSocket", _INGRESS_HINT
    return "it leads to a web page or a redirect, and not to the server", f"check the path, or {_INGRESS_HINT}"
