"""Restore of a backup into a new server home. ``rollback`` continues its runs once sites connect."""

from __future__ import annotations

import os
import shutil
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

from sqlalchemy import literal_column, select

from ....core.clock import Clock
from ....core.files import private_folder, sync_file, sync_folder
from ....errors import ConfigError, SchemaTooNew
from ...config import ServerHome
from ...storage.audit_log import LOCAL, append_event
from ...storage.database import Store
from ...storage.database.schema import INVITATIONS, MEMBERS, QUERIES, RUNS, VERSION
from ...storage.database.sqlite import SQLiteBackend
from ...storage.members import OperatorRole
from ...storage.queries import UNFINISHED
from ...storage.records import ALIVE
from ...storage.rosters import read_latest_version
from .archive import Header, disk_errors, read_archive
from .snapshot import check_database

RESTORED = "server_restored"  # name of the audit log entry
STAGING = ".restoring"
_IGNORED = {STAGING, "lock", "lost+found"}  # left by an interrupted restore, or part of an empty volume
_QUERY_LOST = "the server was restored from a backup, and sites answer a query only once; submit it again"


@dataclass(frozen=True, slots=True)
class Restored:
    """The state of a restored home.

    Attributes:
        runs: The ids of the queued, running and paused runs.
        members: The name, role, state and operator role of each member.
        invitations: The names whose unused invitations were cancelled, since they may have been used after the backup.
        queries: The ids of the unfinished queries, which were failed.
    """

    header: Header
    runs: list[str]
    members: list[dict[str, str]]
    roster_version: int
    invitations: list[str]
    queries: list[str]


def restore_backup(path: Path, home: ServerHome, clock: Clock) -> Restored:
    """Verify a backup and restore it into a new or empty folder. A failure leaves no files there.

    Raises:
        ConfigError: The file is not a backup, or the folder is not empty.
        Corrupt, SchemaTooNew: The backup is damaged, or a newer foedus wrote it.
        DiskFull, StoreError: A server runs in the folder, or a file cannot be read or written.
    """
    with disk_errors(f"restoring {path} to {home.folder}"):
        if not path.is_file():
            raise ConfigError(f"there is no file {path}", hint="pass a file that 'foedus server backup' wrote")
        created = not home.folder.exists()
        private_folder(home.folder)
        if (home.folder / "lock").exists():
            os.close(home.lock())
        _require_empty(home)
        lock_fd = home.lock()
        try:
            return _restore(path, home, clock)
        finally:
            shutil.rmtree(home.folder / STAGING, ignore_errors=True)
            if not home.config.exists():
                with suppress(OSError):
                    (home.folder / "lock").unlink()
            os.close(lock_fd)  # NFS keeps a deleted file in its folder while it is open
            if created and not home.config.exists():
                with suppress(OSError):
                    home.folder.rmdir()


def _require_empty(home: ServerHome) -> None:
    if names := sorted({entry.name for entry in home.folder.iterdir()} - _IGNORED):
        what = "already holds a server home" if home.config.exists() else f"is not empty: it contains {names[0]}"
        raise ConfigError(f"{home.folder} {what}", hint="move it away, or restore into a new folder")


def _restore(path: Path, home: ServerHome, clock: Clock) -> Restored:
    # Stage inside the home, which may be a mount point.
    staged = ServerHome(home.folder / STAGING)
    shutil.rmtree(staged.folder, ignore_errors=True)
    header = read_archive(path, into=private_folder(staged.folder))
    private_folder(staged.blobs)
    private_folder(staged.inbox)
    check_database(staged.database)
    restored = _record_restore(staged.database, header, clock.now())
    for entry in staged.folder.rglob("*"):
        sync_file(entry)
    # Move server.toml last: no server starts without it.
    for entry in sorted(staged.folder.iterdir(), key=lambda entry: entry == staged.config):
        entry.rename(home.folder / entry.name)
        sync_folder(home.folder)
    sync_folder(home.folder.absolute().parent)
    return restored


def _describe_member(row: dict[str, str]) -> dict[str, str]:
    unmigrated = OperatorRole.ADMINISTRATOR.value if row["role"] == "operator" else ""
    return {key: row[key] for key in ("name", "role", "state")} | {
        "operator_role": row.get("operator_role", unmigrated)
    }


def _record_restore(database: Path, header: Header, now: float) -> Restored:
    """Log the restore, and end what may have been used since. The schema is not migrated, to allow a downgrade."""
    with closing(Store(SQLiteBackend(database), migrate=False)) as store:
        if (version := store.read_version()) > VERSION:
            raise SchemaTooNew(
                f"the backup has schema version {version}, but this foedus supports up to {VERSION}",
                hint=f"restore it with foedus {header.version} or newer",
            )
        members = store.query(select(literal_column("*")).select_from(MEMBERS).order_by(*MEMBERS.primary_key))
        is_unused = INVITATIONS.c.key_sha256.is_(None)
        invitations = store.query(select(INVITATIONS.c.name, INVITATIONS.c.expires).where(is_unused))
        restored = Restored(
            header,
            runs=[id for id, state in store.select(RUNS, "id", "state") if state in ALIVE],
            members=[_describe_member(dict(row)) for row in members],
            roster_version=read_latest_version(store),
            invitations=sorted(name for name, expires in invitations if expires > now),
            queries=[id for id, state in store.select(QUERIES, "id", "state") if state in UNFINISHED],
        )
        with store.transaction("updating the restored database") as db:
            db.execute(INVITATIONS.delete().where(is_unused))
            for id in restored.queries:
                db.update(QUERIES, {"id": id}, state="failed", reason=_QUERY_LOST, finished=now)
            fields = {"backup": header.created, "invitations": restored.invitations, "queries": restored.queries}
            append_event(db, now, RESTORED, fields | {"actor": LOCAL})
        return restored
