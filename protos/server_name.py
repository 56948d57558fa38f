"""Selection of the TLS server name (SNI) that leads to the server.

An ingress or a firewall may admit only the host of the server's address, or only ``SERVER_NAME``. gRPC verifies the
name that it sends, so the host also fails if the server's certificate lacks it, as with a forwarded port.
Clients try both.

Either name authenticates the server: the federation's CA gives no other member a DNS name outside ``PEER_SUFFIX``.
"""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

import grpc

from .address import is_tunnelled, split_address
from .link import AdaptiveChannel

# These must match ``privacy/pki/certificates.py``.
SERVER_NAME: Final = "foedus.server"  # in every server certificate, and in no other
PEER_SUFFIX: Final = ".site.foedus"  # of the only DNS name in a site's certificate

HEAD_START_SECONDS: Final = 0.5  # of the preferred name
CONNECT_SECONDS: Final = 20.0  # gRPC's connection timeout

_working_names: dict[str, str] = {}  # address -> the name with which this process last connected


def list_server_names(address: str) -> tuple[str, ...]:
    """Return the names to try at an address, starting with the preferred one."""
    if is_tunnelled(address):
        return (SERVER_NAME,)  # no proxy sees the inner handshake
    host = split_address(address)[0].lower().removesuffix(".")
    if host.endswith(PEER_SUFFIX):
        return (SERVER_NAME,)  # a site's certificate could match this host
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return (SERVER_NAME,)  # TLS does not allow an IP address as the server name
    return tuple(dict.fromkeys((_working_names.get(address, host), host, SERVER_NAME)))


def _choose_name(address: str) -> str:
    return _working_names.get(address, SERVER_NAME)


class ServerChannel(AdaptiveChannel):
    """A channel to the server, whose connections all send the same name.

    Args:
        address: The server's address.
        open_connection: Creates a channel with a connection of its own, given the name and its receive window.
        name: By default, the name that last worked at this address, or else ``SERVER_NAME``.
    """

    def __init__(self, address: str, open_connection: Callable[[str, int], grpc.aio.Channel], name: str = "") -> None:
        self.address = address
        self.name = name or _choose_name(address)
        self._open_named = open_connection
        super().__init__(partial(open_connection, self.name))

    def with_name(self, name: str) -> ServerChannel:
        """Open another channel with the same address and credentials."""
        return ServerChannel(self.address, self._open_named, name)


async def select_server_name(channel: grpc.aio.Channel, seconds: float = CONNECT_SECONDS) -> grpc.aio.Channel:
    """Exchange an unused channel for one whose name leads to the server. The caller closes only the result.

    If no name works within ``seconds``, the result has the preferred one, and its calls report the failure.
    """
    if not isinstance(channel, ServerChannel):
        return channel
    names = list_server_names(channel.address)
    if len(names) == 1:
        return channel
    candidates = [channel.with_name(name) for name in names]
    selected = None
    try:
        selected = await _connect_first(candidates, seconds)
        if selected is None:
            selected = candidates[0]
        else:
            _working_names[channel.address] = selected.name
        return selected
    finally:
        for other in (channel, *candidates):
            if other is not selected:
                await other.close(None)


async def is_misrouted(channel: grpc.aio.Channel) -> bool:
    """Try the names on separate connections, and return whether a new channel could work where this one fails."""
    if not isinstance(channel, ServerChannel):
        return False
    if len(list_server_names(channel.address)) == 1:
        return is_tunnelled(channel.address)  # its socket may have been deleted with other temporary files
    trial = await select_server_name(channel.with_name(channel.name))
    await trial.close(None)
    return _choose_name(channel.address) != channel.name


async def _connect_first(channels: list[ServerChannel], seconds: float) -> ServerChannel | None:
    """Return the channel that connects first. This makes no call, so it does not count against a rate limit."""
    attempts: list[asyncio.Task[ServerChannel | None]] = []
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                attempts.append(asyncio.create_task(_connect(channels[0])))
                done, _ = await asyncio.wait(attempts, timeout=HEAD_START_SECONDS)
                if not any(attempt.result() for attempt in done):
                    attempts += [asyncio.create_task(_connect(channel)) for channel in channels[1:]]
                for finished in asyncio.as_completed(attempts):
                    connected = await finished
                    if connected is not None:
                        return connected
        return None
    finally:
        for attempt in attempts:
            attempt.cancel()


async def _connect(channel: ServerChannel) -> ServerChannel | None:
    while True:
        state = channel.get_state(try_to_connect=True)
        if state is grpc.ChannelConnectivity.READY:
            return channel
        if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            return None
        await channel.wait_for_state_change(state)
