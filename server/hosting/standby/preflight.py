"""Checks of a standby's set-up at its start, so that a mistake does not first show when it has to take over."""

from __future__ import annotations

import errno
import socket
from contextlib import suppress

from ....core.inputs import read_pem
from ....errors import ConfigError, StorageUnavailable
from ....privacy.pki.certificates import certifies
from ....protos.address import split_address
from ...config import ServerConfig, ServerHome
from ...storage.objects.client import ObjectClient


def check_home(home: ServerHome, config: ServerConfig) -> None:
    """Raise ConfigError if the server could not serve with this home's key, port or storage credentials."""
    if not certifies(read_pem(home.authority, "CERTIFICATE"), read_pem(home.authority_key, "PRIVATE KEY")):
        raise ConfigError(
            f"{home.authority_key} is not the key of {home.authority}", hint="copy both files from the first server"
        )
    if not config.listen.endswith(":0") and not _can_bind(*split_address(config.listen)):
        raise describe_busy_port(config.listen)
    if config.relay_address and not _can_bind(*split_address(config.relay_address)):
        raise describe_busy_port(config.relay_address, "tunnel_listen")
    if config.storage is not None:
        with suppress(StorageUnavailable):  # the active server waits out an outage
            ObjectClient.from_url(config.storage.get_secret_value()).check()


def describe_busy_port(listen: str, key: str = "listen") -> ConfigError:
    """Return the error for an address of ``server.toml`` that cannot be bound."""
    hint = f"stop the process that uses it, or change {key} in server.toml"
    if 0 < int(listen.rpartition(":")[2]) < 1024:
        hint = f"a port below 1024 needs the capability CAP_NET_BIND_SERVICE; grant it, {hint}"
    return ConfigError(f"cannot listen on {listen}", hint=hint)


def _can_bind(host: str, port: int) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((host, port))
    except OSError as error:
        # gRPC falls back to IPv4 on a machine without IPv6, and resolves names itself.
        return error.errno not in (errno.EADDRINUSE, errno.EACCES, errno.EADDRNOTAVAIL) or host == "::"
    return True
