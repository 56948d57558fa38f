"""Storage of secure aggregation sessions and their message logs.

Replaying the log restores a session, so a restarted server sends the same bytes as before a crash.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from ...privacy.secagg.crypto.encoding import SITE_ID_BYTES
from ...protos.messages import Work
from .database import Store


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
            db.execute(
                "INSERT INTO secure_sessions VALUES (?, ?, ?, ?, ?, ?, ?, 0)",
                (work.run, work.round, attempt, descriptor, roster_version, b"", b""),
            )

    def blame(self, work: Work, attempt: int, sites: Collection[bytes]) -> None:
        """Record the ids of the sites that corrupted a session."""
        with self.store.transaction(f"recording the faulty sites of {work}") as db:
            db.execute(
                "UPDATE secure_sessions SET blamed = ? WHERE run = ? AND round = ? AND attempt = ?",
                (b"".join(sorted(sites)), work.run, work.round, attempt),
            )

    def list_blamed(self, work: Work) -> set[bytes]:
        """Return the ids of the sites that corrupted any attempt at ``work``."""
        rows = self.store.query("SELECT blamed FROM secure_sessions WHERE run = ? AND round = ?", work.run, work.round)
        ids = b"".join(row["blamed"] for row in rows)
        return {ids[start : start + SITE_ID_BYTES] for start in range(0, len(ids), SITE_ID_BYTES)}

    def first_descriptor(self, run: str) -> bytes | None:
        """Return the descriptor of a run's first session, if any."""
        query = "SELECT descriptor FROM secure_sessions WHERE run = ? ORDER BY round, attempt LIMIT 1"
        return next((row["descriptor"] for row in self.store.query(query, run)), None)

    def append(self, work: Work, attempt: int, message: bytes | None, words: bytes | None = None) -> None:
        """Log an accepted message, or None for the close of a phase, before it takes effect.

        ``words`` is the masked vector of a query. Masked model updates are stored in the inbox instead.
        """
        with self.store.transaction(f"recording a message of {work}") as db:
            db.execute(
                "INSERT INTO secure_messages "
                "VALUES ((SELECT coalesce(max(seq), 0) + 1 FROM secure_messages), ?, ?, ?, ?, ?)",
                (work.run, work.round, attempt, message, words),
            )

    def list_masked_vectors(self, work: Work, attempt: int) -> list[tuple[bytes, bytes]]:
        """Return (message, masked vector) for each message that was logged with a vector."""
        rows = self.store.query(
            "SELECT message, words FROM secure_messages "
            "WHERE run = ? AND round = ? AND attempt = ? AND words IS NOT NULL ORDER BY seq",
            work.run,
            work.round,
            attempt,
        )
        return [(row["message"], row["words"]) for row in rows]

    def list_messages(self, work: Work, kind: int) -> list[bytes]:
        """Return the messages of one kind in all attempts at ``work``."""
        query = "SELECT message FROM secure_messages WHERE run = ? AND round = ? AND substr(message, 1, 1) = ?"
        return [row["message"] for row in self.store.query(query, work.run, work.round, bytes([kind]))]

    def newest(self, work: Work) -> StoredSession | None:
        """Return the latest session of a round, if any."""
        rows = self.store.query(
            "SELECT * FROM secure_sessions WHERE run = ? AND round = ? AND over = 0 ORDER BY attempt DESC LIMIT 1",
            work.run,
            work.round,
        )
        if not rows:
            return None
        found = rows[0]
        messages = self.store.query(
            "SELECT message FROM secure_messages WHERE run = ? AND round = ? AND attempt = ? ORDER BY seq",
            work.run,
            work.round,
            found["attempt"],
        )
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
            db.execute("DELETE FROM secure_messages WHERE run = ? AND round <= ?", (run, through))
            db.execute(
                "DELETE FROM secure_sessions WHERE run = ?1 AND round <= ?2 AND (round, attempt) <> "
                "(SELECT round, attempt FROM secure_sessions WHERE run = ?1 ORDER BY round, attempt LIMIT 1)",
                (run, through),
            )
            db.execute(
                "UPDATE secure_sessions SET over = 1, secret = ?, blamed = ? WHERE run = ? AND round <= ?",
                (b"", b"", run, through),
            )
