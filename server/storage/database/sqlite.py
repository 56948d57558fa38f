"""SQLite back end: one file in WAL mode."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path

from ....core.files import is_fsync_enabled
from ....core.sqlite_version import require_sqlite
from ....core.valid_json import repair_json
from ....errors import Corrupt, DiskFull, StoreError
from ..durability.sqlite_log import SqliteLog
from .backend import Backend, Cursor, replace_surrogates


class SQLiteBackend(Backend):
    """A connection to a SQLite file, which is created unless ``read_only`` is set."""

    dialect, engine_url, driver_error = "sqlite", "sqlite://", sqlite3.Error
    connection: sqlite3.Connection

    def __init__(self, path: Path, *, read_only: bool = False) -> None:
        require_sqlite()
        self.path, self.name, self.read_only = path, str(path), read_only
        uri = f"{path.absolute().as_uri()}?mode={'ro' if read_only else 'rwc'}"
        try:
            self.connection = sqlite3.connect(uri, uri=True, isolation_level=None)
            try:
                self._configure()
            except BaseException:
                self.connection.close()
                raise
        except sqlite3.Error as error:
            raise self.translate(error, "opening the database") from error

    def execute(self, sql: str, values: Sequence[object] = (), /) -> Cursor:
        try:
            return self.connection.execute(sql, values)
        except UnicodeEncodeError:
            return self.connection.execute(sql, [replace_surrogates(v) if isinstance(v, str) else v for v in values])

    def executemany(self, sql: str, rows: Iterable[Sequence[object]], /) -> None:
        for values in rows:
            self.execute(sql, values)

    def begin(self) -> None:
        self.connection.execute("BEGIN" if self.read_only else "BEGIN IMMEDIATE")

    def commit(self) -> None:
        self.connection.execute("COMMIT")

    def rollback(self) -> None:
        if self.connection.in_transaction:
            self.connection.execute("ROLLBACK")

    def translate(self, error: Exception, action: str) -> Exception:
        text = str(error)
        if "full" in text or "disk I/O" in text:
            return DiskFull(f"{action}: {text}", hint="free some space; the run can then be resumed")
        if isinstance(error, sqlite3.DatabaseError) and ("not a database" in text or "malformed" in text):
            return Corrupt(f"{action}: {text}", hint="restore the home directory from a backup")
        return StoreError(f"{action}: {text}")

    def read_version(self) -> int:
        return int(self.connection.execute("PRAGMA user_version").fetchone()[0])

    def write_version(self, version: int) -> None:
        self.connection.execute(f"PRAGMA user_version = {version}")

    def list_tables(self) -> list[str]:
        return sorted(name for (name,) in self.execute("SELECT name FROM sqlite_master WHERE type = 'table'"))

    def open_reader(self) -> SQLiteBackend:
        return SQLiteBackend(self.path, read_only=True)

    def open_log(self, write_lock: AbstractContextManager[object]) -> SqliteLog:
        return SqliteLog(self.path, self.connection, write_lock)

    def close(self) -> None:
        self.connection.close()

    def _configure(self) -> None:
        self.connection.row_factory = sqlite3.Row
        self.connection.create_function("repair_json", 1, repair_json, deterministic=True)
        if self.read_only:
            return
        # Applies to a new database. A commit changes a few short rows, but writes whole pages.
        self.connection.execute("PRAGMA page_size = 1024")
        self.connection.execute("PRAGMA journal_mode = WAL")
        self.connection.execute(f"PRAGMA synchronous = {'FULL' if is_fsync_enabled() else 'OFF'}")
        self.connection.execute("PRAGMA fullfsync = ON")  # on macOS, also flush the drive's cache
        self.connection.execute("PRAGMA foreign_keys = ON")
        self.connection.execute("PRAGMA secure_delete = ON")
        self.connection.execute("PRAGMA busy_timeout = 5000")
