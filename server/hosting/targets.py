"""Claiming an empty database and an empty prefix for a federation, and releasing them after a failure."""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from dataclasses import replace

from sqlalchemy import select

from ...errors import ConfigError, FoedusError
from ..config import ServerConfig, ServerHome
from ..storage.database import Store, open_store
from ..storage.database.schema import METADATA
from ..storage.database.transfer import drop_tables
from ..storage.objects.client import ObjectClient
from .binding import (
    MARKER,
    Binding,
    mark_local_files,
    new_binding,
    read_binding,
    read_marker,
    write_binding,
    write_marker,
)

_PROBES = "checks/"  # objects of ``ObjectClient.check``, which a kill can leave behind


def require_shared_state(database: object, storage: object) -> None:
    """Raise ConfigError unless both URLs are set, as a standby needs."""
    if not database or not storage:
        raise ConfigError(
            "a standby needs both PostgreSQL and an object store",
            hint="pass --database and --storage, or leave out --standby-address",
        )


def check_database(home: ServerHome, config: ServerConfig, owner: Binding | None = None) -> None:
    """Raise ConfigError unless the database is empty, or holds an unfinished copy of ``owner``. Nothing is written."""
    with closing(open_store(home, config, read_only=True)) as store:
        _require_unused(store, owner)


def check_prefix(client: ObjectClient, owner: Binding | None = None) -> None:
    """Raise ConfigError unless the prefix is usable, and empty or an unfinished copy of the files of ``owner``."""
    keys = [key for key in client.list() if not key.startswith(_PROBES)]
    marker = read_marker(client) if MARKER in keys else None
    if keys and (marker is None or owner is None or marker.id != owner.id or marker.complete):
        found = f"contains {min(keys)!r:.80}" if marker is None else f"holds the files of {marker.federation!r:.80}"
        raise ConfigError(f"{client.location} is not empty: it {found}", hint="choose a new prefix in the bucket")
    client.check()


def create_state(
    home: ServerHome, config: ServerConfig, client: ObjectClient | None, stack: ExitStack, undo: ExitStack
) -> Store:
    """Create and bind a new home's database and prefix. ``stack`` closes the store, and ``undo`` empties both."""
    binding = new_binding(home, config)
    if config.database is None:
        store = stack.enter_context(closing(open_store(home, config)))
    else:
        store = claim_database(home, config, binding, stack, undo)
        binding = replace(binding, database=store.backend.name)
    if client is not None:
        claim_prefix(client, binding, undo)
        write_marker(client, binding := replace(binding, storage=str(client.location)), complete=True)
    elif binding.database:
        mark_local_files(home, binding)
    if binding.database or binding.storage:
        write_binding(store, binding)
    return store


def claim_database(home: ServerHome, config: ServerConfig, owner: Binding, stack: ExitStack, undo: ExitStack) -> Store:
    """Lock the PostgreSQL database and create empty tables. ``stack`` closes it, and ``undo`` drops the tables."""
    store = stack.enter_context(closing(open_store(home, config)))
    if _require_unused(store, owner) is not None:  # checked again, now that no other process can write
        drop_tables(store)
        store = Store(store.backend)
    undo.callback(_release_database, store)
    return store


def claim_prefix(client: ObjectClient, owner: Binding, undo: ExitStack) -> None:
    """Mark a prefix that has passed ``check_prefix``, and delete an earlier attempt's objects. ``undo`` empties it."""
    undo.callback(_release_prefix, client, owner)
    write_marker(client, owner, complete=False)
    client.delete(client.list("objects"))


def _require_unused(store: Store, owner: Binding | None) -> Binding | None:
    name, hint = store.backend.name, "create a new database for this federation"
    binding = read_binding(store)
    if binding is not None:
        if owner is None or binding.id != owner.id or binding.database:
            raise ConfigError(f"{name} is not empty: it holds the federation {binding.federation}", hint=hint)
        return binding
    ours = dict(METADATA.tables) if store.read_version() else {}
    for table in store.list_tables():
        if table not in ours or store.query(select(1).select_from(ours[table]).limit(1)):
            raise ConfigError(f"{name} is not empty: it has the table {table!r}", hint=hint)
    return None


def _release_database(store: Store) -> None:
    with suppress(FoedusError):  # the first error is the one to report
        drop_tables(store)


def _release_prefix(client: ObjectClient, owner: Binding) -> None:
    with suppress(FoedusError):
        if (marker := read_marker(client)) is not None and marker.id == owner.id:
            client.delete(client.list("objects"))
            client.delete([MARKER])
