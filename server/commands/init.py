"""Creation of a server home: certificate authority, ``server.toml`` and the first operator."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from ...core.clock import Clock
from ...core.configuration import validate
from ...core.files import private_folder, storage_errors, write, write_private
from ...core.inputs import read_pem
from ...errors import ConfigError
from ...privacy.pki.certificates import certificate_key_sha256, expires, issue, new_authority, new_key_pem, new_request
from ...privacy.pki.identity import Identity
from ...protos.address import get_host_and_port, is_loopback, is_tunnelled, split_address
from ..api.credentials import OperatorHome
from ..config import DAY_SECONDS, ServerConfig, ServerHome
from ..hosting.binding import open_bound_store
from ..hosting.targets import check_database, check_prefix, create_state
from ..storage.audit_log import LOCAL, acting_as
from ..storage.database import Store
from ..storage.objects.client import ObjectClient
from ..storage.registry import Registry

AUTHORITY_SECONDS = 20 * 365 * DAY_SECONDS  # lifetime of the root certificate
OPERATOR = "operator"
DEFAULT_PORT = 8443
MOVABLE_PORTS = range(1024, 65532)  # the next four ports exist, and need no privilege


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

    Both services are checked first. After an error, the folder, the database and the prefix are as they were.

    Raises:
        ConfigError: The folder is already a server home, a value is invalid, or a URL's target is not empty.
        StoreError: The folder cannot be written, or a service cannot be reached.
    """
    home = ServerHome(folder)
    if home.config.exists():
        raise ConfigError(f"{folder} is already a server home", hint="start it with 'foedus server up'")
    listen = listen or _choose_listen(address)
    split_address(listen)
    for public in (address, *other_addresses):
        get_host_and_port(public)
    values = {"federation": federation, "address": address, "listen": listen, "other_addresses": other_addresses}
    urls = {"database": database or None, "storage": storage or None}
    config = validate(ServerConfig, values | urls, "foedus server init")
    client = ObjectClient.from_url(storage) if storage else None
    if database:
        check_database(home, config)
    if client is not None:
        check_prefix(client)
    with ExitStack() as stack, ExitStack() as undo:
        with storage_errors(f"creating {folder}"):
            _plan_removal(home, undo)
            for part in (home.folder, home.database.parent, home.blobs, home.inbox):
                private_folder(part)
        key, certificate = new_authority(federation, clock.now(), AUTHORITY_SECONDS)
        write_private(home.authority_key, key)
        write(home.authority, certificate)
        store = create_state(home, config, client, stack, undo)
        _issue_first_operator(home, config, store, clock)
        # Write server.toml last: until it exists, an interrupted init can be repeated.
        write(home.config, _format_config(config), mode=0o600 if database or storage else 0o644)
        undo.pop_all()
    return home


def _choose_listen(address: str) -> str:
    _, port = get_host_and_port(address)
    if is_tunnelled(address):
        return f"127.0.0.1:{DEFAULT_PORT}"  # only the relay connects to it
    return address if is_loopback(address) else f"0.0.0.0:{port}"


def _plan_removal(home: ServerHome, undo: ExitStack) -> None:
    """Make ``undo`` remove the parts of a home that do not exist yet."""
    for folder in (home.folder, home.database.parent, home.operator):
        if not folder.exists():
            undo.callback(shutil.rmtree, folder, ignore_errors=True)
    for file in (home.authority_key, home.authority):
        if home.folder.exists() and not file.exists():
            undo.callback(_remove_file, file)


def _remove_file(path: Path) -> None:
    with suppress(OSError):  # the first error is the one to report
        path.unlink()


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
        with closing(open_bound_store(home, config)) as store:
            _issue_first_operator(home, config, store, clock)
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


def _issue_first_operator(home: ServerHome, config: ServerConfig, store: Store, clock: Clock) -> None:
    authority_key, authority = read_pem(home.authority_key, "PRIVATE KEY"), read_pem(home.authority, "CERTIFICATE")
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
    with acting_as(LOCAL):
        Registry(store, clock).add(
            OPERATOR, "operator", key_sha256=certificate_key_sha256(certificate), expires=expires(certificate)
        )


def _format_config(config: ServerConfig) -> str:
    lines = ["# Server settings, read by 'foedus server up'. See docs/reference/server-config.md for all keys.\n"]
    for key in ("federation", "listen", "address"):
        lines.append(f"{key} = {json.dumps(getattr(config, key))}\n")
    if config.other_addresses:
        lines.append(f"other_addresses = {json.dumps(config.other_addresses)}\n")
    # The other ports move with ``listen``, so that several servers can share a machine.
    _, port = split_address(config.listen)
    port = port if port in MOVABLE_PORTS else DEFAULT_PORT
    prefix = "# " if port == DEFAULT_PORT else ""
    if config.relay_address:
        lines.append(f'{prefix}tunnel_listen = "127.0.0.1:{port + 4}"  # the ingress forwards WebSockets here\n')
        lines.append('# trusted_ingress = ["127.0.0.1"]   # believe the X-Forwarded-For of these addresses\n')
    for key, url in (("database", config.database), ("storage", config.storage)):
        if url is not None:
            lines.append(f"{key} = {json.dumps(url.get_secret_value(), ensure_ascii=False)}\n")
    lines.append(f'{prefix}web = "127.0.0.1:{port + 1}"         # health and metrics, plain HTTP: keep on loopback\n')
    lines.append(
        "# hostnames = []                 # additional DNS names or IP addresses for the server's certificate\n"
    )
    lines.append(f"# certificate_seconds = {config.certificate_seconds:.0f}   # lifetime; renewed after two thirds\n")
    return "".join(lines)
