"""Creation of a server home: certificate authority, ``server.toml`` and the first operator."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from ...core.clock import Clock
from ...core.configuration import validate
from ...core.files import private_folder, storage_errors, write, write_private
from ...core.inputs import read_pem
from ...errors import ConfigError
from ...privacy.pki.certificates import certificate_key_sha256, expires, issue, new_authority, new_key_pem, new_request
from ...privacy.pki.identity import Identity
from ...protos.address import split_address
from ..config import DAY_SECONDS, ServerConfig, ServerHome
from ..credentials import OperatorHome
from ..storage.database import open_store
from ..storage.registry import Registry

AUTHORITY_SECONDS = 20 * 365 * DAY_SECONDS  # lifetime of the root certificate
OPERATOR = "operator"


def initialise(
    folder: Path,
    *,
    federation: str,
    address: str,
    listen: str | None,
    clock: Clock,
    database: str | None = None,
    storage: str | None = None,
    other_addresses: Sequence[str] = (),
) -> ServerHome:
    """Create a server home. ``database``, ``storage`` and ``other_addresses`` are the keys of ``server.toml``.

    Raises:
        ConfigError: The folder is already a server home, or the name or an address is invalid.
        StoreError: The folder cannot be written.
    """
    home = ServerHome(folder)
    if home.config.exists():
        raise ConfigError(f"{folder} is already a server home", hint="start it with 'foedus server up'")
    _, port = split_address(address)
    listen = listen or f"0.0.0.0:{port}"
    for other in (listen, *other_addresses):
        split_address(other)
    values = {"federation": federation, "address": address, "listen": listen, "other_addresses": other_addresses}
    config = validate(ServerConfig, values | {"database": database, "storage": storage}, "foedus server init")
    with storage_errors(f"creating {folder}"):
        for part in (home.folder, home.database.parent, home.blobs, home.inbox):
            private_folder(part)
    now = clock.now()
    key, certificate = new_authority(federation, now, AUTHORITY_SECONDS)
    write_private(home.authority_key, key)
    write(home.authority, certificate)
    _issue_first_operator(home, config, key, certificate, clock)
    # Write server.toml last: until it exists, an interrupted init can be repeated.
    write(home.config, _format_config(config), mode=0o600 if database or storage else 0o644)
    return home


def reissue_operator(folder: Path, clock: Clock) -> OperatorHome:
    """Replace the first operator's lost or leaked credentials.

    Raises:
        ConfigError: The folder is not a server home.
        StoreError: The server is running.
    """
    home = ServerHome(folder)
    config = home.read_config()
    lock_fd = home.lock()
    try:
        _issue_first_operator(
            home, config, read_pem(home.authority_key, "PRIVATE KEY"), read_pem(home.authority, "CERTIFICATE"), clock
        )
    finally:
        os.close(lock_fd)
    return OperatorHome(home.operator)


def renew_operator(folder: Path, clock: Clock) -> OperatorHome:
    """Issue a certificate for the first operator's current key. The server may be running.

    The certificate is due for renewal at once, so the operator's next command enters its successor in the audit log.

    Raises:
        ConfigError: The folder is not a server home, or the operator's key is missing.
    """
    home = ServerHome(folder)
    config, operator = home.read_config(), OperatorHome(home.operator)
    certificate = issue(
        read_pem(home.authority_key, "PRIVATE KEY"),
        read_pem(home.authority, "CERTIFICATE"),
        new_request(operator.read_key(), OPERATOR),
        Identity(config.federation, "operator", OPERATOR),
        clock.now() - 3 * config.certificate_seconds,
        4 * config.certificate_seconds,
    )
    write(operator.certificate, certificate)
    return operator


def _issue_first_operator(
    home: ServerHome, config: ServerConfig, authority_key: bytes, authority: bytes, clock: Clock
) -> None:
    key = new_key_pem()
    identity = Identity(config.federation, "operator", OPERATOR)
    certificate = issue(
        authority_key, authority, new_request(key, OPERATOR), identity, clock.now(), config.certificate_seconds
    )
    OperatorHome(home.operator).write(
        address=config.address,
        authority_pem=authority,
        key_pem=key,
        certificate_pem=certificate,
        other_addresses=config.other_addresses,
    )
    with closing(open_store(home, config)) as store:
        Registry(store, clock).add(
            OPERATOR, "operator", key_sha256=certificate_key_sha256(certificate), expires=expires(certificate)
        )


def _format_config(config: ServerConfig) -> str:
    lines = ["# Server settings, read by 'foedus server up'. See docs/reference/server-config.md for all keys.\n"]
    for key in ("federation", "listen", "address"):
        lines.append(f"{key} = {json.dumps(getattr(config, key))}\n")
    if config.other_addresses:
        lines.append(f"other_addresses = {json.dumps(config.other_addresses)}\n")
    for key, url in (("database", config.database), ("storage", config.storage)):
        if url is not None:
            lines.append(f"{key} = {json.dumps(url.get_secret_value(), ensure_ascii=False)}\n")
    lines.append(f"# web = {json.dumps(config.web)}         # health and metrics, plain HTTP: keep on loopback\n")
    lines.append(
        "# hostnames = []                 # additional DNS names or IP addresses for the server's certificate\n"
    )
    lines.append(f"# certificate_seconds = {config.certificate_seconds:.0f}   # lifetime; renewed after two thirds\n")
    return "".join(lines)
