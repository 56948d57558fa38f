"""The key-value store in the client: where it listens, and how the others reach it."""

from __future__ import annotations

import socket
from contextlib import closing
from datetime import timedelta

from torch.distributed import DistError, TCPStore  # type: ignore[attr-defined]

from ....errors import ConfigError

STORE_SECONDS = 20.0
OPEN_SECONDS = 2.0
BACKLOG = 1024
MAX_PORT = 65535

STORE_LOST = DistError  # what every use of a store raises once its client is gone


def host_store(address: str) -> tuple[TCPStore, str]:
    """Open the store at ``host:port`` and nowhere else; port 0 takes a free one. Also returns the true address.

    torch alone would listen on every interface of the machine. The store closes with its last reference.

    Raises:
        ConfigError: nothing can listen there.
    """
    host, port = _split(address)
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with closing(socket.socket(family, kind, protocol)) as listener:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(place)
            listener.listen(BACKLOG)
            port_taken = int(listener.getsockname()[1])
            store = TCPStore(
                str(place[0]),
                port_taken,
                is_master=True,
                wait_for_workers=False,
                timeout=timedelta(seconds=STORE_SECONDS),
                master_listen_fd=listener.detach(),
            )
    except OSError as error:
        raise ConfigError(
            f"the cluster's store cannot listen at {address}: {error.strerror or error}",
            hint="set cluster.address to a name or address of this machine and a free port",
        ) from None
    return store, f"{address.rpartition(':')[0]}:{port_taken}"


def is_open(address: str) -> bool:
    """Whether something listens there; asked before ``join_store``, which complains at length."""
    host, port = _split(address)
    try:
        socket.create_connection((host, port), OPEN_SECONDS).close()
    except OSError:
        return False
    return True


def join_store(address: str, timeout_seconds: float = STORE_SECONDS) -> TCPStore:
    """Connect to a client's store.

    Raises:
        LOST: nothing answers there.
    """
    host, port = _split(address)
    timeout = timedelta(seconds=timeout_seconds)
    return TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=timeout)


def _split(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > MAX_PORT:
        raise ConfigError(f"{address!r} is no address for the cluster's store", hint="write HOST:PORT")
    return host.removeprefix("[").removesuffix("]"), int(port)
