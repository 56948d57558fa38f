"""Storage of secure aggregation sessions and their message logs.

Replaying the log restores a session, so a restarted server sends the same bytes as before a crash.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

from sqlalchemy import ColumnElement, Delete, Insert, Table, bindparam, func, select, tuple_, update

from ...privacy.secagg.crypto.encoding import SITE_ID_BYTES
from ...protos.messages import Work
from .database import Store, given, matching
from .database.schema import SECURE_MESSAGES, SECURE_SESSIONS

_MESSAGE, _SESSION = SECURE_MESSAGES.c, SECURE_SESSIONS.c


@dataclass(frozen=True, slots=True)
class StoredSession:
    """A stored session. A None in ``messages`` closes a phase."""

    attempt: int
    descriptor: bytes
    roster_version: int
    messages: tuple[bytes | None, ...]


@dataclass(frozen=True, slots=True)
class SecAggRecords:
    """Database access for secure aggregation sessions."""

    store: Store

    def open(self, work: Work, attempt: int, descriptor: bytes, roster_version: int) -> None:
        """Record a session. Call this before announcing it to any site."""
        with self.store.transaction(f"opening secure aggregation for {work}") as db:
            db.insert(
                SECURE_SESSIONS,
                **_locate(work, attempt),
                descriptor=descriptor,
                roster_version=roster_version,
                secret=b"",
                blamed=b"",
                over=0,
            )

    def blame(self, work: Work, attempt: int, sites: Collection[bytes]) -> None:
        """Record the ids of the sites that corrupted a session."""
        with self.store.transaction(f"recording the faulty sites of {work}") as db:
            db.update(SECURE_SESSIONS, _locate(work, attempt), blamed=b"".join(sorted(sites)))

    def list_blamed(self, work: Work) -> set[bytes]:
        """Return the ids of the sites that corrupted any attempt at ``work``."""
        rows = self.store.select(SECURE_SESSIONS, "blamed", run=work.run, round=work.round)
        ids = b"".join(row["blamed"] for row in rows)
        return {ids[start : start + SITE_ID_BYTES] for start in range(0, len(ids), SITE_ID_BYTES)}

    def first_descriptor(self, run: str) -> bytes | None:
        """Return the descriptor of a run's first session, if any."""
        rows = self.store.select(SECURE_SESSIONS, "descriptor", run=run)
        return rows[0]["descriptor"] if rows else None

    def append(self, work: Work, attempt: int, message: bytes | None, words: bytes | None = None) -> None:
        """Log an accepted message, or None for the close of a phase, before it takes effect.

        ``words`` is the masked vector of a query. Masked model updates are stored in the inbox instead.
        """
        with self.store.transaction(f"recording a message of {work}") as db:
            db.execute(_insert_message, **_locate(work, attempt), message=message, words=words)

    def list_masked_vectors(self, work: Work, attempt: int) -> list[tuple[bytes, bytes]]:
        """Return (message, masked vector) for each message that was logged with a vector."""
        rows = self.store.query(
            lambda: (
                select(_MESSAGE.message, _MESSAGE.words)
                .where(matching(SECURE_MESSAGES, "run", "round", "attempt"), _MESSAGE.words.is_not(None))
                .order_by(_MESSAGE.seq)
            ),
            **_locate(work, attempt),
        )
        return [(row["message"], row["words"]) for row in rows]

    def list_messages(self, work: Work, kind: int) -> list[bytes]:
        """Return the messages of one kind in all attempts at ``work``."""
        rows = self.store.query(
            lambda: select(_MESSAGE.message).where(
                matching(SECURE_MESSAGES, "run", "round"), func.substr(_MESSAGE.message, 1, 1) == bindparam("kind")
            ),
            run=work.run,
            round=work.round,
            kind=bytes([kind]),
        )
        return [row["message"] for row in rows]

    def newest(self, work: Work) -> StoredSession | None:
        """Return the latest session of a round, if any."""
        rows = self.store.select(SECURE_SESSIONS, run=work.run, round=work.round, over=0)
        if not rows:
            return None
        found = rows[-1]
        messages = self.store.select(SECURE_MESSAGES, "message", **_locate(work, found["attempt"]))
        return StoredSession(
            found["attempt"],
            found["descriptor"],
            found["roster_version"],
            tuple(row["message"] for row in messages),
        )

    def forget(self, run: str, through: int) -> None:
        """Delete a run's sessions and messages up to and including round ``through``.

        The first session's descriptor is kept, because a restore charges lost rounds by its noise.
        """
        with self.store.transaction(f"deleting secure aggregation sessions of run {run}") as db:
            rounds: dict[str, Any] = {"run": run, "through": through}
            db.execute(lambda: SECURE_MESSAGES.delete().where(_is_past(SECURE_MESSAGES)), **rounds)
            db.execute(_delete_later_sessions, **rounds)
            db.execute(
                lambda: (
                    update(SECURE_SESSIONS).where(_is_past(SECURE_SESSIONS)).values(over=1, **given("secret", "blamed"))
                ),
                **rounds,
                secret=b"",
                blamed=b"",
            )


def _locate(work: Work, attempt: int) -> dict[str, Any]:
    return {"run": work.run, "round": work.round, "attempt": attempt}


def _is_past(table: Table) -> ColumnElement[bool]:
    return matching(table, "run") & (table.c.round <= bindparam("through"))


def _insert_message() -> Insert:
    seq = select(func.coalesce(func.max(SECURE_MESSAGES.alias("earlier").c.seq), 0) + 1).scalar_subquery()
    return SECURE_MESSAGES.insert().values(seq=seq, **given("run", "round", "attempt", "message", "words"))


def _delete_later_sessions() -> Delete:
    kept = SECURE_SESSIONS.alias("kept")
    first = select(kept.c.round, kept.c.attempt).where(matching(kept, "run")).order_by(kept.c.round, kept.c.attempt)
    is_later = tuple_(_SESSION.round, _SESSION.attempt).not_in(first.limit(1))
    return SECURE_SESSIONS.delete().where(_is_past(SECURE_SESSIONS), is_later)
