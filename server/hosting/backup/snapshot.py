"""Consistent backup of a server home, without stopping or contacting the server.

One read transaction fixes the database's state. The server never changes a finished model or update file, so opening
the files around the start of that transaction preserves them, even if the server deletes them during the copy.
Objects cannot be held open, so they are downloaded until one snapshot has all of its own. Wherever the state is kept,
the backup holds a SQLite file and local files, and no URL.
"""

from __future__ import annotations

import io
import os
import shutil
import sqlite3
import tempfile
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO

from .... import __version__
from ....core.clock import Clock
from ....core.files import disable_fsync, sync_folder
from ....core.overwrite import check_output
from ....errors import ConfigError, Corrupt, DiskFull, StoreError
from ...config import ServerConfig, ServerHome
from ...monitoring.open_files import raise_open_file_limit
from ...storage.audit_log import verify_audit_log
from ...storage.database import Store
from ...storage.database.schema import BINDING, OBJECT_NAMESPACE, OBJECTS, VERSION
from ...storage.database.transfer import copy_tables
from ...storage.objects.bulk import download_state, locate
from ...storage.objects.catalog import Catalog, Entry
from ...storage.objects.client import ObjectClient
from ...storage.records import ALIVE
from ...storage.runs import RunRecords
from ..binding import open_bound_store, require_binding, require_database_file
from ..config_file import strip_urls
from .archive import BLOBS, DATABASE, REQUIRED, Header, disk_errors, is_archived, read_archive, write_archive

MAX_ATTEMPTS = 20  # an attempt fails if a model is created and deleted between two listings of its folder
_LOCATION_TABLES = (BINDING.name, OBJECTS.name, OBJECT_NAMESPACE.name)


@dataclass(frozen=True, slots=True)
class Backup:
    """A written backup, with its size and the digest of its last audit log entry.

    ``missing`` lists the files of ended runs that the home itself no longer has.
    """

    header: Header
    num_files: int
    num_bytes: int
    audit_digest: str
    missing: list[str]


def create_backup(home: ServerHome, path: Path, clock: Clock, *, overwrite: bool = False) -> Backup:
    """Write and verify a backup. ``path`` appears only once it is complete.

    Raises:
        ConfigError: ``home`` is not a server home, or ``path`` is inside it, or exists without ``overwrite``.
        Corrupt: The database or a model is damaged, or a model of an unfinished run is missing.
        DiskFull, StoreError: A file cannot be read or written.
    """
    with disk_errors(f"backing up {home.folder} to {path}"):
        _require_paths(home, path)
        check_output(path, overwrite=overwrite)
        config = home.read_config()
        require_database_file(home, config)
        header = Header(config.federation, __version__, clock.now())
        raise_open_file_limit()
        with tempfile.TemporaryDirectory(prefix=".foedus-backup-", dir=path.parent) as name, ExitStack() as stack:
            database, archive = Path(name) / "foedus.db", Path(name) / "archive"
            files, missing = _take_snapshot(home, config, database, stack, clock)
            audit_digest = check_database(database)
            _detach(database)
            if config.database or config.storage:
                files[home.config.name] = io.BytesIO(strip_urls(home).encode())
            files[DATABASE] = stack.enter_context(database.open("rb"))
            write_archive(archive, header, dict(sorted(files.items())))
            read_archive(archive)
            check_output(path, overwrite=overwrite)
            archive.rename(path)
        sync_folder(path.parent)
        return Backup(header, len(files), path.stat().st_size, audit_digest, sorted(missing))


def check_database(path: Path) -> str:
    """Verify a database's structure and audit log, and return the log's last digest. Raise Corrupt on a fault."""
    with closing(Store(path, read_only=True)) as store:
        if (result := store.query("PRAGMA quick_check(1)")[0][0]) != "ok":
            raise Corrupt(f"the server's database is damaged: {result}", hint="use an earlier backup")
        return verify_audit_log(store)[1]


def _require_paths(home: ServerHome, path: Path) -> None:
    for name in REQUIRED:
        if name != DATABASE and not (home.folder / name).is_file():
            raise ConfigError(f"{home.folder} is not a server home: it has no {name}", hint="pass the server's folder")
    if home.folder.resolve() in path.resolve().parents:
        raise ConfigError(f"{path} is inside the server's home", hint="write the backup to another folder or disk")


def _take_snapshot(
    home: ServerHome, config: ServerConfig, database: Path, stack: ExitStack, clock: Clock
) -> tuple[dict[str, IO[bytes]], set[str]]:
    """Copy the database. Return the open files that belong to its state, and the paths of the missing ones."""
    files: dict[str, IO[bytes]] = {}
    missing: set[str] = set()
    store = None
    if config.database or config.storage:
        store = stack.enter_context(closing(open_bound_store(home, config, read_only=True)))
        if config.storage:
            client = ObjectClient.from_url(config.storage.get_secret_value())
            return _take_object_snapshot(home, store, ObjectCopies(client, database.parent), database, stack, clock)
    for _ in range(MAX_ATTEMPTS):
        if store is None:
            _copy_database(home, database, files, stack)
            with closing(Store(database, read_only=True)) as copy:
                require_binding(home, config, copy)
        else:
            _open_files(home, files, stack)
            with store.snapshot() as snapshot:
                _open_files(home, files, stack)
                _export(snapshot, database)
        needed, essential = _list_blobs(database, clock)
        before, missing = missing, needed - files.keys()
        if not missing <= before:
            continue
        if lost := missing & essential:
            raise Corrupt(
                f"the stored model {home.folder / min(lost)} is missing",
                hint="copy the file from an earlier backup, or stop its run",
            )
        return {name: file for name, file in files.items() if name in needed or not name.startswith(BLOBS)}, missing
    raise StoreError("the server replaces its models faster than they can be opened", hint="pause a run and try again")


def _take_object_snapshot(
    home: ServerHome, store: Store, copies: ObjectCopies, database: Path, stack: ExitStack, clock: Clock
) -> tuple[dict[str, IO[bytes]], set[str]]:
    copies.update(store)  # most objects do not change, so a snapshot has only the latest ones left to download
    for _ in range(MAX_ATTEMPTS):
        with store.snapshot() as snapshot:
            if copies.update(snapshot):
                _export(snapshot, database)
                break
    else:
        raise StoreError("the server replaces its objects faster than they can be read", hint="pause a run and retry")
    needed, essential = _list_blobs(database, clock)
    missing = needed - copies.paths.keys()
    if lost := missing & essential:
        raise Corrupt(
            str(copies.lost.get(min(lost), f"the object store has no {min(lost)}")),
            hint="restore the object from the bucket's versions, or stop its run",
        )
    files: dict[str, IO[bytes]] = {}
    _open_files(home, files, stack, with_state=False)
    for name, path in copies.paths.items():
        if name in needed or not name.startswith(BLOBS):
            files[name] = stack.enter_context(path.open("rb"))
    return files, missing


def _export(snapshot: Store, copy: Path) -> None:
    """Copy the tables to a new SQLite file."""
    if (version := snapshot.backend.check_version()) < VERSION:
        raise ConfigError(
            f"{snapshot.backend.name} has schema version {version}, but this foedus exports only {VERSION}",
            hint="back it up with the foedus version that the server runs",
        )
    copy.unlink(missing_ok=True)
    with disable_fsync(), closing(Store(copy)) as target:
        copy_tables(snapshot, target)
        target.query("PRAGMA journal_mode = DELETE")  # one self-contained file


def _detach(database: Path) -> None:
    """Remove a copy's references to PostgreSQL and the object store, so that no restored home can touch them."""
    with closing(sqlite3.connect(database)) as db, db:
        db.execute("PRAGMA secure_delete = ON")  # the catalog of objects holds the secrets of the exchange keys
        for (table,) in db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall():
            if table in _LOCATION_TABLES:
                db.execute(f"DELETE FROM {table}")  # noqa: S608


def _copy_database(home: ServerHome, copy: Path, files: dict[str, IO[bytes]], stack: ExitStack) -> None:
    copy.unlink(missing_ok=True)
    try:
        uri = f"{home.database.absolute().as_uri()}?mode=ro"
        with closing(sqlite3.connect(uri, uri=True, isolation_level=None)) as source:
            _open_files(home, files, stack)
            source.execute("BEGIN")
            source.execute("SELECT count(*) FROM sqlite_schema").fetchone()  # the first read fixes the state
            _open_files(home, files, stack)
            with closing(sqlite3.connect(copy)) as target:
                source.backup(target)
                target.execute("PRAGMA journal_mode = DELETE")  # one self-contained file
    except sqlite3.Error as error:
        code = error.sqlite_errorcode & 0xFF
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise Corrupt(f"{home.database} is damaged: {error}", hint="restore an earlier backup") from error
        kind = DiskFull if code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR) else StoreError
        raise kind(f"copying {home.database}: {error}") from error


def _open_files(home: ServerHome, files: dict[str, IO[bytes]], stack: ExitStack, *, with_state: bool = True) -> None:
    """Open the home's current files, replacing earlier versions in ``files``. Skip the database and partial files."""
    found = [
        Path(folder) / name
        for top in ((home.blobs, home.inbox, home.operator) if with_state else (home.operator,))
        for folder, _, names in os.walk(top, onerror=_raise_unless_deleted)
        for name in names
    ]
    for path in (*found, home.config, home.authority, home.authority_key):
        name = path.relative_to(home.folder).as_posix()
        if not is_archived(name) or name.endswith((".part", ".tmp")):
            continue
        with suppress(FileNotFoundError):
            if name not in files or not os.path.samestat(path.stat(), os.fstat(files[name].fileno())):
                files[name] = stack.enter_context(path.open("rb"))


def _raise_unless_deleted(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def _list_blobs(database: Path, clock: Clock) -> tuple[set[str], set[str]]:
    """Return the paths of the blobs that all runs need, and of those that the unfinished runs need."""
    with closing(Store(database, read_only=True)) as store:
        is_current = store.read_version() == VERSION
    # Migrate a second copy. The backup keeps its schema, so that a downgrade can use it.
    path = database if is_current else shutil.copyfile(database, database.with_suffix(".migrated"))
    with closing(Store(path, read_only=is_current)) as store:
        runs = RunRecords(store, clock)
        essential = {sha256 for run in runs.all(ALIVE) for sha256 in runs.blobs_in_use(run.id)}
        return {f"{BLOBS}/{sha256}" for sha256 in runs.blobs_in_use()}, {f"{BLOBS}/{sha256}" for sha256 in essential}


@dataclass(slots=True)
class ObjectCopies:
    """Local copies of a catalog's objects in ``folder``. Each call of ``update`` downloads only what is new.

    Attributes:
        lost: The error for each object that was missing or damaged at the last update, by its path in a home.
    """

    client: ObjectClient
    folder: Path
    lost: dict[str, Corrupt] = field(default_factory=dict)
    _copied: dict[str, Entry] = field(default_factory=dict)
    _failed: dict[str, Entry] = field(default_factory=dict)

    @property
    def paths(self) -> dict[str, Path]:
        """The copies, by their path in a home."""
        return {f"state/{name}": locate(self.folder, name) for name in self._copied}

    def update(self, snapshot: Store) -> bool:
        """Match a snapshot's catalog. Return False if the server may have deleted an object since the snapshot."""
        entries = {name: entry for name, entry in Catalog(snapshot).read().items() if is_archived(f"state/{name}")}
        new = {name: entry for name, entry in entries.items() if self._copied.get(name) != entry}
        errors = download_state(new, self.client, self.folder)
        for name in self._copied.keys() - entries.keys():
            with suppress(FileNotFoundError):
                locate(self.folder, name).unlink()
        # An object is deleted after its row, so one that was already missing before this snapshot is really lost.
        is_settled = all(self._failed.get(name) == entries[name] for name in errors)
        self._copied = {name: entry for name, entry in entries.items() if name not in errors}
        self._failed = {name: entries[name] for name in errors}
        self.lost = {f"state/{name}": error for name, error in errors.items()}
        return is_settled
