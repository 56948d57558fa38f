"""Migration of a server home to PostgreSQL, to an object store, or to both.

The steps are ordered so that at most one copy of the state can be served, wherever the process is killed:

1. Copy and verify. The source's binding is copied too, and marks the target as unfinished.
2. Change the source's binding, in one transaction. No server accepts the source from then on.
3. Change the target's binding, and replace ``server.toml``.

A repeated migration reads the bindings, and either starts again or continues with step 3.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from itertools import zip_longest
from pathlib import Path

from pydantic import SecretStr

from ...core.clock import Clock
from ...errors import ConfigError, Corrupt
from ...protos.address import get_host_and_port
from ..config import URL_VARIABLES, ServerConfig, ServerHome
from ..storage.audit_log import verify_audit_log
from ..storage.database import Store, open_store
from ..storage.database.schema import METADATA
from ..storage.database.transfer import copy_tables, read_rows
from ..storage.objects.bulk import BLOBS, list_state_files, upload_state
from ..storage.objects.catalog import Catalog
from ..storage.objects.client import ObjectClient
from ..storage.records import ALIVE
from ..storage.runs import RunRecords
from .binding import (
    Binding,
    mark_local_files,
    new_binding,
    open_bound_store,
    read_binding,
    require_database_file,
    write_binding,
    write_marker,
)
from .config_file import format_config, replace_config
from .targets import check_database, check_prefix, claim_database, claim_prefix, require_shared_state

_MOVE_AGAIN = "to move it again, back it up, restore the backup into a new home, and migrate that home"


@dataclass(slots=True)
class Migration:
    """The result of a migration. Its counts cover only what this call has copied.

    Attributes:
        database, storage: The locations without credentials, or "" for the home.
        rows: The number of verified rows, by table.
        missing: Models of ended runs that the home no longer had.
        obsolete: Files and folders of the home that may now be deleted.
    """

    database: str = ""
    storage: str = ""
    rows: dict[str, int] = field(default_factory=dict)
    num_files: int = 0
    num_bytes: int = 0
    audit_entries: int = 0
    audit_digest: str = ""
    missing: list[str] = field(default_factory=list)
    obsolete: list[Path] = field(default_factory=list)


def migrate_home(
    home: ServerHome,
    clock: Clock,
    *,
    database: str | None = None,
    storage: str | None = None,
    other_addresses: Sequence[str] = (),
    on_step: Callable[[str], object] = lambda _step: None,
) -> Migration:
    """Move a stopped server's state to the given URLs, or those in ``server.toml``. ``on_step`` receives progress.

    Raises:
        ConfigError: A URL is invalid or refused, or its target is not empty.
        Corrupt: The home's state is damaged, or its copy differs.
        StoreError: A server is running, or a service cannot be reached.
    """
    current = home.read_config(environment=False)
    urls = {key: url for key, url in (("database", database), ("storage", storage)) if url}
    wanted = current.model_copy(update={key: SecretStr(url) for key, url in urls.items()})
    _require_request(wanted, other_addresses)
    with ExitStack() as stack:
        stack.callback(os.close, home.lock())
        text = format_config(home, urls | ({"other_addresses": list(other_addresses)} if other_addresses else {}))
        client = ObjectClient.from_url(wanted.storage.get_secret_value()) if wanted.storage else None
        source, binding = _locate_state(home, current, wanted)
        if to_postgres := source.database != wanted.database:
            check_database(home, wanted, binding)
        if client is not None and source.storage is None:
            check_prefix(client, binding)
        result = Migration()
        store = stack.enter_context(closing(open_bound_store(home, source)))
        on_step("verifying the audit log")
        result.audit_entries, result.audit_digest = verify_audit_log(store)
        if source != wanted:
            mover = _Mover(home, wanted, clock, store, result, on_step)
            store = mover.move(stack, None if source.storage else client, to_postgres=to_postgres)
        binding = read_binding(store)
        assert binding is not None  # noqa: S101  (a home with a URL has one)
        if client is not None:
            write_marker(client, binding, complete=True)
        if wanted != current or other_addresses or result.rows or result.num_files:
            replace_config(home, text)
    result.database, result.storage = binding.database, binding.storage
    result.obsolete = _list_obsolete(home, binding)
    return result


def verify_copy(source: Store, target: Store) -> None:
    """Compare the type and value of every field of every row, or raise Corrupt. Values are secret, and not shown."""
    for table in METADATA.sorted_tables:
        for number, (old, new) in enumerate(zip_longest(read_rows(source, table), read_rows(target, table)), 1):
            if old is None or new is None or [(type(v), v) for v in old] != [(type(v), v) for v in new]:
                raise Corrupt(
                    f"row {number} of the table {table.name} differs between {source.backend.name} and "
                    f"{target.backend.name}",
                    hint="nothing was moved; check that no other program writes to either database",
                )


def _require_request(wanted: ServerConfig, other_addresses: Sequence[str]) -> None:
    if wanted.database is None and wanted.storage is None:
        raise ConfigError(
            "there is nowhere to migrate to",
            hint=f"pass --database, --storage or both, or set {' or '.join(URL_VARIABLES.values())}",
        )
    if other_addresses:
        require_shared_state(wanted.database, wanted.storage)
    for address in other_addresses:
        get_host_and_port(address)


def _locate_state(home: ServerHome, current: ServerConfig, wanted: ServerConfig) -> tuple[ServerConfig, Binding | None]:
    """Return the settings under which the state can be served now, and its binding. Finish step 3 if it is due."""
    source = wanted.model_copy(update={"database": None})
    binding = None
    if home.database.exists() or wanted.database is None:
        require_database_file(home, source)
        binding, _ = _peek(home, source)
    if wanted.database is not None and (not home.database.exists() or (binding is not None and binding.database)):
        source, left, (binding, name) = wanted, binding, _peek(home, wanted)
        if binding is None or (left is not None and not _is_copy(binding, left, name)):
            if left is None and current.database is None:
                require_database_file(home, current)
            where = left.database if left else "the database in server.toml"
            raise ConfigError(
                f"the state of {wanted.federation} is in {where}, and not in the given database",
                hint=f"pass the URL of that database; {_MOVE_AGAIN}",
            )
        if left is not None and not binding.database:
            with closing(open_store(home, wanted)) as target:
                write_binding(target, binding := replace(binding, database=left.database))
    if binding is None or not binding.storage:
        source = source.model_copy(update={"storage": None})
    return source, binding


def _is_copy(found: Binding, left: Binding, name: str) -> bool:
    """Return whether a database is the one that the state moved to, and not the target of an earlier attempt."""
    return found.id == left.id and (bool(found.database) or name == left.database)


def _peek(home: ServerHome, config: ServerConfig) -> tuple[Binding | None, str]:
    with closing(open_store(home, config, read_only=True)) as store:
        return read_binding(store), store.backend.name


@dataclass(frozen=True, slots=True)
class _Mover:
    home: ServerHome
    wanted: ServerConfig
    clock: Clock
    source: Store
    result: Migration
    on_step: Callable[[str], object]

    def move(self, stack: ExitStack, client: ObjectClient | None, *, to_postgres: bool) -> Store:
        """Move the database if ``to_postgres``, and the files if there is a client. Return the current store."""
        source = target = self.source
        if (binding := read_binding(source)) is None:
            write_binding(source, binding := new_binding(self.home, self.wanted))
        if not binding.storage:
            self._check_models()
        with ExitStack() as undo:
            if to_postgres:
                target = claim_database(self.home, self.wanted, binding, stack, undo)
                self._copy_database(target)
            if client is not None:
                claim_prefix(client, binding, undo)
                self._copy_files(target, client)
                binding = replace(binding, storage=str(client.location))
            if to_postgres and binding.storage:
                write_binding(target, binding)
            elif to_postgres:
                mark_local_files(self.home, binding)
            undo.pop_all()
        if to_postgres:
            binding = replace(binding, database=target.backend.name)
            write_binding(source, binding)
        write_binding(target, binding)
        return target

    def _check_models(self) -> None:
        runs, folder = RunRecords(self.source, self.clock), self.home.blobs
        missing = {sha256 for sha256 in runs.blobs_in_use() if not (folder / sha256).is_file()}
        for run in runs.all(ALIVE) if missing else ():
            if lost := missing & runs.blobs_in_use(run.id):
                raise Corrupt(
                    f"the stored model {folder / min(lost)} is missing",
                    hint=f"copy the file from a backup, or stop run {run.id}",
                )
        self.result.missing = sorted(f"state/{BLOBS}/{sha256}" for sha256 in missing)

    def _copy_database(self, target: Store) -> None:
        self.on_step(f"copying the database to {target.backend.name}")
        if (fault := self.source.query("PRAGMA integrity_check(1)")[0][0]) != "ok":
            raise Corrupt(f"{self.home.database} is damaged: {fault}", hint="restore a backup, and migrate that home")
        self.result.rows = copy_tables(self.source, target)
        self.on_step(f"verifying {sum(self.result.rows.values())} rows")
        with target.snapshot() as copy:
            verify_copy(self.source, copy)
            verify_audit_log(copy, self.result.audit_digest)

    def _copy_files(self, target: Store, client: ObjectClient) -> None:
        state = self.home.database.parent
        self.on_step(f"copying {len(list_state_files(state))} files to {client.location} and reading them back")
        entries = upload_state(Catalog(target), client, state)
        self.result.num_files, self.result.num_bytes = len(entries), sum(e.num_bytes for e in entries.values())


def _list_obsolete(home: ServerHome, binding: Binding) -> list[Path]:
    """List the old SQLite files. With an object store, the other files in ``state`` are the server's cache."""
    return sorted(home.database.parent.glob(f"{home.database.name}*")) if binding.database else []
