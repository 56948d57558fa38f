"""The binding: a database's record of its federation and of where that federation's state is.

It keeps a server from running on another federation's database, on the wrong files, or on a copy that a migration has
left behind. A home that has never used PostgreSQL or an object store has no binding. A marker with the binding's id
identifies the files: ``federation.json`` at the root of the prefix, or ``state/binding`` for local files.
"""

from __future__ import annotations

import json
import secrets
from contextlib import closing
from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path

from ...core.files import storage_errors, write
from ...core.inputs import read_pem
from ...errors import ConfigError, NotFound
from ...privacy.pki.certificates import fingerprint
from ..config import URL_VARIABLES, ServerConfig, ServerHome
from ..storage.database import Store, open_store
from ..storage.database.schema import BINDING
from ..storage.objects.client import ObjectClient
from ..storage.objects.location import parse_location

MARKER = "federation.json"
_MIGRATE = "run 'foedus server migrate' with this URL"


@dataclass(frozen=True, slots=True)
class Binding:
    """The only row of the table ``binding``.

    Attributes:
        id: A random id, which a home restored from a backup does not inherit.
        authority_sha256: Fingerprint of the federation's root certificate.
        database: The PostgreSQL database that holds the state, without credentials, or "" for SQLite. A database of
            the other kind is the source or the unfinished target of a migration.
        storage: The prefix and endpoint that hold the files, or "" for the home.
    """

    id: str
    federation: str
    authority_sha256: str
    database: str = ""
    storage: str = ""


@dataclass(frozen=True, slots=True)
class Marker:
    """The owner of a prefix. Until ``complete`` is set, a repeated migration may delete the prefix's objects."""

    id: str
    federation: str
    complete: bool


def new_binding(home: ServerHome, config: ServerConfig) -> Binding:
    """Return a binding with a new id, for state that is in the home."""
    return Binding(secrets.token_hex(16), config.federation, _hash_authority(home))


def read_binding(store: Store) -> Binding | None:
    """Return a database's binding, if it has one. The database may be empty or have an old schema."""
    if BINDING.name not in store.list_tables():
        return None
    rows = store.select(BINDING)
    return Binding(*rows[0]) if rows else None


def write_binding(store: Store, binding: Binding) -> None:
    """Set a database's binding."""
    with store.transaction("recording the location of the state") as db:
        db.delete(BINDING)
        db.insert(BINDING, **dict(zip(BINDING.c.keys(), astuple(binding), strict=True)))


def read_marker(client: ObjectClient) -> Marker | None:
    """Return the marker of a prefix, or None if it is missing or malformed."""
    try:
        fields = json.loads(client.get_bytes(MARKER))
        return Marker(str(fields["id"]), str(fields["federation"]), bool(fields["complete"]))
    except (NotFound, ValueError, KeyError, TypeError):
        return None


def write_marker(client: ObjectClient, binding: Binding, *, complete: bool) -> None:
    """Mark a prefix as belonging to a binding."""
    client.put_bytes(MARKER, json.dumps(asdict(Marker(binding.id, binding.federation, complete))).encode())


def mark_local_files(home: ServerHome, binding: Binding) -> None:
    """Mark a home's ``state`` folder as holding the files of a PostgreSQL database."""
    write(_locate_local_marker(home), binding.id)


def open_bound_store(home: ServerHome, config: ServerConfig, *, read_only: bool = False) -> Store:
    """Open a home's existing database, and apply ``require_binding``.

    Raises:
        ConfigError: The database is missing, or does not match the home.
        DatabaseInUse: Without ``read_only``: a server is active on the PostgreSQL database.
    """
    require_database_file(home, config)
    if config.database is not None and not read_only:
        open_bound_store(home, config, read_only=True).close()  # a writer would create or migrate the tables
    store = open_store(home, config, read_only=read_only)
    try:
        require_binding(home, config, store)
    except BaseException:
        store.close()
        raise
    return store


def require_database_file(home: ServerHome, config: ServerConfig) -> None:
    """Raise ConfigError if a home without PostgreSQL has no SQLite file, which opening it would create."""
    with storage_errors(f"opening {home.database}"):
        if config.database is None and not home.database.is_file():
            raise ConfigError(
                f"there is no server database at {home.database}",
                hint=f"for PostgreSQL, set database in server.toml or {URL_VARIABLES['database']}; "
                "if the file is lost, restore a backup",
            )


def require_binding(home: ServerHome, config: ServerConfig, store: Store) -> None:
    """Raise ConfigError unless the database is this federation's current one, and the configured files are its own.

    The object store is asked only if its prefix or endpoint has changed, and a writable store then records the change.
    """
    binding = read_binding(store)
    if config.database is not None:
        _require_postgres(home, config, store.backend.name, binding)
    elif binding is not None and binding.database:
        raise ConfigError(
            f"{home.database} is out of date: the database has moved to {binding.database}",
            hint="run 'foedus server migrate' again if it was interrupted; otherwise set database in server.toml",
        )
    if config.storage is not None:
        _require_prefix(config.storage.get_secret_value(), store, binding)
    elif binding is not None and binding.storage:
        raise ConfigError(
            f"the federation's files are in {binding.storage}, but no storage is configured",
            hint="run 'foedus server migrate' again if it was interrupted; otherwise set storage in server.toml or "
            + URL_VARIABLES["storage"],
        )
    elif binding is not None and binding.database and _read_local_marker(home) != binding.id:
        raise ConfigError(
            f"the files of {binding.database} are not in {home.database.parent}, and a standby needs shared storage",
            hint="use the home that has them, and move them with 'foedus server migrate --storage URL'; "
            "if they are lost, restore a backup",
        )


def _require_postgres(home: ServerHome, config: ServerConfig, name: str, binding: Binding | None) -> None:
    if binding is None:
        raise ConfigError(
            f"{name} holds no federation",
            hint=f"correct or unset database in server.toml or {URL_VARIABLES['database']}; "
            f"to move this home there, {_MIGRATE}",
        )
    if binding.authority_sha256 != _hash_authority(home):
        raise ConfigError(
            f"{name} belongs to another federation: {binding.federation}, with a root certificate other than "
            f"{home.authority}",
            hint="correct the URL; a standby needs copies of the first server's authority.key and authority.pem",
        )
    if not binding.database:
        raise ConfigError(f"{name} holds an unfinished migration", hint=f"to finish it, {_MIGRATE}")
    if home.database.exists():
        with closing(Store(home.database, read_only=True)) as local:
            left = read_binding(local)
        if left is None or not left.database:
            raise ConfigError(
                f"{config.federation} has two databases: {name} and {home.database}",
                hint=f"to use the file, as after a restore, unset database in server.toml and "
                f"{URL_VARIABLES['database']}; to use PostgreSQL, move the file away",
            )


def _require_prefix(url: str, store: Store, binding: Binding | None) -> None:
    location = parse_location(url)
    if binding is None or not binding.storage:
        raise ConfigError(
            f"the federation's files are in its home, not in {location}",
            hint=f"unset storage in server.toml and {URL_VARIABLES['storage']}; to move the files, {_MIGRATE}",
        )
    if binding.storage == str(location):
        return
    marker = read_marker(ObjectClient(location))
    if marker is None or marker.id != binding.id:
        found = f"has no {MARKER}" if marker is None else f"belongs to another database, of {marker.federation}"
        raise ConfigError(
            f"the federation's files are in {binding.storage}, and {location} {found}",
            hint="correct the storage URL; to change the bucket, stop the servers and copy the whole prefix",
        )
    if not store.backend.read_only:
        write_binding(store, replace(binding, storage=str(location)))


def _hash_authority(home: ServerHome) -> str:
    return fingerprint(read_pem(home.authority, "CERTIFICATE"))


def _locate_local_marker(home: ServerHome) -> Path:
    return home.database.with_name("binding")


def _read_local_marker(home: ServerHome) -> str | None:
    path = _locate_local_marker(home)
    with storage_errors(f"reading {path}"):
        return path.read_text(errors="replace").strip() if path.exists() else None
