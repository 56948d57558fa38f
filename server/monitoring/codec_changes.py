"""The record of the codecs that automatic compression has chosen. A run's latest changes are also its notices."""

from __future__ import annotations

from typing import Final

from ...core.notice import Notice
from ..storage.database import Store

UPLOADS, WORDS, DOWNLOADS = "uploads", "words", "downloads"  # the kinds of transfer; only uploads differ between sites
MAX_SHOWN: Final = 20


def find_codec(store: Store, run: str, kind: str, site: str = "") -> str | None:
    """Return the codec that was chosen last, or None if there has been no change."""
    sql = "SELECT codec FROM codec_changes WHERE run = ? AND kind = ? AND site = ? ORDER BY number DESC LIMIT 1"
    rows = store.query(sql, run, kind, site)
    return str(rows[0][0]) if rows else None


def save_change(store: Store, run: str, round: int, kind: str, site: str, codec: str, text: str) -> None:
    """Record a change, with the text that explains it."""
    with store.transaction(f"recording a change of codec in run {run}") as db:
        (last,) = db.execute("SELECT coalesce(max(number), 0) FROM codec_changes WHERE run = ?", (run,)).fetchall()[0]
        values = (run, last + 1, round, kind, site, codec, text)
        db.execute("INSERT INTO codec_changes VALUES (?, ?, ?, ?, ?, ?, ?)", values)


def describe_changes(store: Store, run: str) -> list[Notice]:
    """Return a notice for each of the latest changes, oldest first."""
    sql = "SELECT number, round, text FROM codec_changes WHERE run = ? ORDER BY number DESC LIMIT ?"
    rows = store.query(sql, run, MAX_SHOWN)[::-1]
    notices = [Notice(f"compression_changed_{number}", text, "info", round, 1) for number, round, text in rows]
    if rows and (num_hidden := rows[0]["number"] - 1):
        text = f"the server's log has {num_hidden} earlier change(s) of codec"
        notices.insert(0, Notice("compression_changed_earlier", text, "info"))
    return notices
