"""What the database remembers of noise: its secrets until nothing needs them, and what it has been worth."""

from __future__ import annotations

import sqlite3

from .database import Store
from .records import NoisedRelease


def load_noise_secrets(store: Store, run: str) -> dict[int, bytes]:
    """The secrets that are kept of a run, by their rounds."""
    return {row["round"]: row["secret"] for row in store.query("SELECT * FROM noise_secrets WHERE run = ?", run)}


def load_accounts(store: Store, run: str) -> list[str]:
    """What was recorded with each of a run's models that have noise, in order."""
    rows = store.query("SELECT account FROM rounds WHERE run = ? AND account <> '' ORDER BY number", run)
    return [row["account"] for row in rows]


def record_release(db: sqlite3.Connection, run: str, number: int, noised: NoisedRelease) -> None:
    """Record a release inside the transaction of its commit, and forget the secrets that no later round needs."""
    db.execute(
        "UPDATE rounds SET account = ?, next_clip_norm = ? WHERE run = ? AND number = ?",
        (noised.account, noised.next_clip_norm, run, number),
    )
    for row in db.execute("SELECT round FROM noise_secrets WHERE run = ?", (run,)).fetchall():
        if row["round"] not in noised.still_needed:
            db.execute("DELETE FROM noise_secrets WHERE run = ? AND round = ?", (run, row["round"]))


def to_audit_fields(noised: NoisedRelease | None) -> dict[str, str]:
    """What the journal says of a release beside the rest; nothing where it has no noise."""
    return {"account": noised.account} if noised else {}


def forget_secrets(db: sqlite3.Connection, run: str) -> None:
    """Forget all secrets of a run, inside the transaction of its end."""
    db.execute("DELETE FROM noise_secrets WHERE run = ?", (run,))
