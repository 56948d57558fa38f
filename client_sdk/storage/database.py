"""SQLite schema of the upload queue (outbox), and transaction and error handling for the site's databases."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from ...core.mounts import MOUNTS, find_filesystem_type
from ...core.sqlite_version import require_sqlite
from ...errors import Corrupt, DiskFull, SchemaTooNew, StoreError

SCHEMA_VERSION: Final = 2
PAGE_BYTES: Final = 1024  # of a new database; a commit changes a few short rows, but writes whole pages
CHECKPOINT_PAGES: Final = 256  # length at which the write-ahead log (WAL) is checkpointed and reused
# WAL mode needs memory that all users of a database share, so it is used only on these single-host file systems.
LOCAL_TYPES: Final = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "overlay", "tmpfs"})

# One row per trained round. ``order_sha256`` is the digest of the server's training request.
# The receipt columns are set from the state ``delivered`` on. ``training`` occurs only in a database of schema 1.
_SCHEMA: Final = """
CREATE TABLE schema (version INTEGER NOT NULL);
CREATE TABLE work (
    run TEXT NOT NULL,
    round INTEGER NOT NULL,
    model_sha256 TEXT NOT NULL,
    seed INTEGER NOT NULL,
    order_sha256 TEXT NOT NULL,
    state TEXT NOT NULL CHECK (state IN ('training', 'ready', 'delivered', 'released')),
    began REAL NOT NULL,
    layout_sha256 TEXT,
    num_bytes INTEGER,
    sha256 TEXT,
    num_examples INTEGER,
    num_steps INTEGER,
    metrics TEXT,
    accepted INTEGER,
    code TEXT,
    reason TEXT,
    PRIMARY KEY (run, round)
) WITHOUT ROWID;
"""


def open_outbox_database(path: Path) -> sqlite3.Connection:
    """Open or create the outbox database. Every commit is synced.

    On a local disk it uses WAL mode, in which a commit takes one sync. Elsewhere it uses a rollback journal, which
    takes five and writes three times as much.

    Raises:
        ConfigError: SQLite is too old.
        SchemaTooNew: a newer foedus wrote it.
        StoreError: it cannot be opened or is not a database.
    """
    require_sqlite()
    with database_errors(path):
        # Methods run in threads, one at a time: ``Outbox`` holds the lock.
        db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        try:
            db.row_factory = sqlite3.Row
            uses_wal = _is_local(path)
            if uses_wal:
                _use_wal(db)
            else:
                _use_rollback_journal(db, path)
            db.execute("PRAGMA synchronous = FULL")
            db.execute("PRAGMA fullfsync = ON")  # on macOS, also flush the drive's cache
            _migrate(db, path)
            if uses_wal and hasattr(os, "posix_fallocate"):
                _reserve_wal(db, path)
        except BaseException:
            db.close()
            raise
        return db


@contextmanager
def transaction(db: sqlite3.Connection) -> Iterator[None]:
    """Run the enclosed statements atomically."""
    db.execute("BEGIN IMMEDIATE")
    try:
        yield
        db.execute("COMMIT")
    except BaseException:
        if db.in_transaction:  # a full disk rolls back automatically
            db.execute("ROLLBACK")
        raise


@contextmanager
def database_errors(path: Path) -> Iterator[None]:
    """Translate SQLite errors to ``StoreError`` and its subclasses."""
    try:
        yield
    except sqlite3.Error as error:
        extended_code = getattr(error, "sqlite_errorcode", 0)
        code = extended_code & 0xFF
        if code == sqlite3.SQLITE_FULL:
            raise DiskFull(f"writing {path}: no space left on the disk", hint="free some space") from error
        if extended_code == sqlite3.SQLITE_IOERR_WRITE:  # SQLite does not tell a quota from a damaged disk
            cause = "no space left within the quota, or the disk has failed"
            raise DiskFull(f"writing {path}: {cause}", hint="free some space") from error
        if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
            raise Corrupt(
                f"{path} is damaged: {error}",
                hint="move the outbox folder away; rounds that were not delivered are trained again",
            ) from error
        raise StoreError(f"{path}: {error}") from error


def _is_local(path: Path) -> bool:
    with suppress(OSError):
        return find_filesystem_type(path.resolve(), MOUNTS.read_text(errors="surrogateescape")) in LOCAL_TYPES
    return False


def _use_wal(db: sqlite3.Connection) -> None:
    db.execute(f"PRAGMA page_size = {PAGE_BYTES}")
    db.execute("PRAGMA journal_mode = WAL")
    db.execute(f"PRAGMA wal_autocheckpoint = {CHECKPOINT_PAGES}")


def _reserve_wal(db: sqlite3.Connection, path: Path) -> None:
    """Allocate the WAL if possible, so that a site whose disk fills up can still release its updates.

    SQLite ignores the zeros after the last commit. It never locks the WAL, so closing this descriptor drops no lock.
    """
    page_bytes = db.execute("PRAGMA page_size").fetchone()[0]
    with suppress(OSError), open(f"{path.resolve()}-wal", "r+b") as file:
        os.posix_fallocate(file.fileno(), 0, CHECKPOINT_PAGES * page_bytes * 5 // 4)  # with headers and the last commit


def _use_rollback_journal(db: sqlite3.Connection, path: Path) -> None:
    """Select a rollback journal, which unlike WAL mode works on network file systems. Must be the first statement.

    A database from a local disk, or of schema 1, is in WAL mode. SQLite merges its log when it switches.
    """
    # In exclusive mode SQLite rebuilds the log's index in memory, instead of mapping a file that another host wrote.
    db.execute("PRAGMA locking_mode = EXCLUSIVE")
    db.execute(f"PRAGMA page_size = {PAGE_BYTES}")
    db.execute("PRAGMA journal_mode = PERSIST")  # reusing the journal's blocks spares each sync a metadata update
    db.execute("PRAGMA locking_mode = NORMAL")
    with suppress(OSError):
        path.with_name(f"{path.name}-shm").unlink()


def _migrate(db: sqlite3.Connection, path: Path) -> None:
    with transaction(db):
        if not db.execute("SELECT 1 FROM sqlite_schema WHERE name = 'schema'").fetchone():
            for statement in filter(str.strip, _SCHEMA.split(";")):
                db.execute(statement)
            db.execute("INSERT INTO schema VALUES (?)", (SCHEMA_VERSION,))
        version = db.execute("SELECT max(version) FROM schema").fetchone()[0]
        if version == 1:
            db.execute("ALTER TABLE work ADD COLUMN order_sha256 TEXT NOT NULL DEFAULT ''")
            db.execute("INSERT INTO schema VALUES (?)", (SCHEMA_VERSION,))
            version = SCHEMA_VERSION
    if version != SCHEMA_VERSION:
        raise SchemaTooNew(
            f"{path} has database schema {version}, but this foedus supports {SCHEMA_VERSION}",
            hint="upgrade foedus at this site",
        )
