"""Storage of secret noise seeds and privacy accounts for site-level differential privacy."""

from __future__ import annotations

from sqlalchemy import Select, func, select

from .database import Connection, Store, matching
from .database.schema import NOISE_SECRETS, ROUNDS
from .records import NoisedRelease


def load_noise_secrets(store: Store, run: str) -> dict[int, bytes]:
    """Return a run's noise secrets by round: the seed of a closed round, and the derived keys of committed ones."""
    return {row["round"]: row["secret"] for row in store.select(NOISE_SECRETS, run=run)}


def load_accounts(store: Store, run: str) -> list[str]:
    """Return a run's privacy account (cumulative privacy loss, as JSON) after each noised release, in order."""
    return [account for (account,) in store.select(ROUNDS, "account", run=run) if account]


def count_uncharged_losses(store: Store, run: str) -> int:
    """Return the number of rounds that were lost in a restore before the cost of a round was known."""
    return int(store.query(_count_uncharged, run=run)[0][0])


def record_release(db: Connection, run: str, number: int, noised: NoisedRelease) -> None:
    """Record a noised release and delete the seeds that are no longer needed. Call this in the round's transaction."""
    db.update(ROUNDS, {"run": run, "number": number}, account=noised.account, next_clip_norm=noised.next_clip_norm)
    if noised.key is not None:  # later rounds of a tree subtract this round's noise
        db.update(NOISE_SECRETS, {"run": run, "round": number}, secret=noised.key)
    rows = db.execute(lambda: select(NOISE_SECRETS.c.round).where(matching(NOISE_SECRETS, "run")), run=run).fetchall()
    for round in {round for (round,) in rows} - noised.still_needed:
        db.delete(NOISE_SECRETS, run=run, round=round)


def to_audit_fields(noised: NoisedRelease | None) -> dict[str, str]:
    """Return the audit log fields of a noised release, if there is one."""
    return {"account": noised.account} if noised else {}


def forget_secrets(db: Connection, run: str) -> None:
    """Delete all noise seeds of a run. Call this in the transaction that ends the run."""
    db.delete(NOISE_SECRETS, run=run)


def _count_uncharged() -> Select[int]:
    known = ROUNDS.alias("known")
    charged = select(func.max(known.c.number)).where(
        matching(known, "run"), known.c.state != "lost", known.c.account != ""
    )
    is_later = ROUNDS.c.number > func.coalesce(charged.scalar_subquery(), 0)
    return select(func.count()).where(matching(ROUNDS, "run", state="lost", account=""), is_later)
