"""Hash-chained audit log.

An entry's digest is SHA-256(previous digest ‖ canonical entry), so changing or removing an entry changes every later
digest.

The field ``actor`` is "operator:NAME", "site:NAME", "server", or "local" for a command on the server's machine. The
stored entries may lack it.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar

from sqlalchemy import ColumnElement, FromClause, Select, bindparam, func, select

from ...core.valid_json import dump_json
from ...errors import Corrupt
from .database import Connection, Store, json_value
from .database.schema import EVENTS

GENESIS = "0" * 64  # the previous digest of the first entry
SERVER = "server"
LOCAL = "local"

_acting: ContextVar[tuple[str, object]] = ContextVar("acting", default=(SERVER, None))  # the actor and its task


@contextmanager
def acting_as(actor: str) -> Iterator[None]:
    """Attribute the block's entries to ``actor``. Tasks that it starts, such as a run's rounds, remain the server's."""
    previous = _acting.get()
    _acting.set((actor, _find_task()))
    try:
        yield
    finally:
        _acting.set(previous)  # ``reset`` fails if an abandoned stream is closed in another context


def append_event(db: Connection, unix_seconds: float, name: str, fields: Mapping[str, object]) -> None:
    """Append an entry. Call this inside the change's transaction. ``fields`` may override the current actor."""
    seq, previous = read_head(db)
    actor, task = _acting.get()
    named = {"actor": actor if task is _find_task() else SERVER, **fields}
    text = dump_json(named, sort_keys=True, separators=(",", ":"), default=str)
    digest = _digest(previous, unix_seconds, name, text)
    db.insert(EVENTS, seq=seq + 1, unix_seconds=unix_seconds, name=name, fields=text, digest=digest)
    db.cache.put("events", {"head": (seq + 1, digest)})


def read_head(db: Connection | Store) -> tuple[int, str]:
    """Return the number and digest of the last entry."""

    def load() -> tuple[int, str]:
        rows = db.query(_select_head) if isinstance(db, Store) else db.execute(_select_head).fetchall()
        return (rows[0]["seq"], rows[0]["digest"]) if rows else (0, GENESIS)

    return db.cache.get("events", "head", load)


def concerns_run(events: FromClause = EVENTS) -> ColumnElement[bool]:
    """Return the condition that an entry is about the run in the parameter ``run``."""
    return json_value(events.c.fields, "run") == bindparam("run")


def in_history_of_run() -> ColumnElement[bool]:
    """Like ``concerns_run``, but let a query that needs all such entries skip those from before the run."""
    first = EVENTS.alias("creation")
    created = select(first.c.seq).where(first.c.name == "run_created", concerns_run(first))
    start = func.coalesce(created.order_by(first.c.seq.desc()).limit(1).scalar_subquery(), 0)
    return (EVENTS.c.seq >= start) & concerns_run()


def verify_audit_log(store: Store, noted: str = GENESIS) -> tuple[int, str]:
    """Verify the hash chain, and return the number of entries and the last digest.

    ``noted`` is the last digest from an earlier audit. Without it, a truncated or rewritten chain is undetectable.

    Raises:
        Corrupt: The chain is broken or does not contain ``noted``.
    """
    head, count, found = GENESIS, 0, noted == GENESIS
    for row in store.select(EVENTS):
        head = _digest(head, row["unix_seconds"], row["name"], row["fields"])
        if head != row["digest"]:
            raise Corrupt(
                f"audit log entry {row['seq']} ({row['name']}) breaks the hash chain: the log was altered or damaged"
            )
        count += 1
        found = found or head == noted
    if not found:
        raise Corrupt(f"none of the audit log's {count} entries has the digest {noted[:12]}… given with --noted")
    return count, head


def _select_head() -> Select[int, str]:
    return select(EVENTS.c.seq, EVENTS.c.digest).order_by(EVENTS.c.seq.desc()).limit(1)


def _find_task() -> object:
    try:
        return asyncio.current_task()
    except RuntimeError:  # no event loop
        return None


def _digest(previous: str, unix_seconds: float, name: str, fields: str) -> str:
    return hashlib.sha256(f"{previous}\n{unix_seconds!r}\n{name}\n{fields}".encode()).hexdigest()
