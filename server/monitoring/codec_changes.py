"""The record of the codecs that automatic compression has chosen. A run's latest changes are also its notices."""

from __future__ import annotations

from typing import Final

from sqlalchemy import func, select

from ...core.notice import Notice
from ..storage.database import Store, matching
from ..storage.database.schema import CODEC_CHANGES

UPLOADS, WORDS, DOWNLOADS = "uploads", "words", "downloads"  # the kinds of transfer; only uploads differ between sites
MAX_SHOWN: Final = 20
_CHANGE = CODEC_CHANGES.c


def find_codec(store: Store, run: str, kind: str, site: str = "") -> str | None:
    """Return the codec that was chosen last, or None if there has been no change."""
    rows = store.query(
        lambda: (
            select(_CHANGE.codec)
            .where(matching(CODEC_CHANGES, "run", "kind", "site"))
            .order_by(_CHANGE.number.desc())
            .limit(1)
        ),
        run=run,
        kind=kind,
        site=site,
    )
    return str(rows[0][0]) if rows else None


def save_change(store: Store, run: str, round: int, kind: str, site: str, codec: str, text: str) -> None:
    """Record a change, with the text that explains it."""
    with store.transaction(f"recording a change of codec in run {run}") as db:
        ((last,),) = store.query(
            lambda: select(func.max(_CHANGE.number)).where(matching(CODEC_CHANGES, "run")), run=run
        )
        db.insert(
            CODEC_CHANGES, run=run, number=(last or 0) + 1, round=round, kind=kind, site=site, codec=codec, text=text
        )


def describe_changes(store: Store, run: str) -> list[Notice]:
    """Return a notice for each of the latest changes, oldest first."""
    rows = store.query(
        lambda: (
            select(_CHANGE.number, _CHANGE.round, _CHANGE.text)
            .where(matching(CODEC_CHANGES, "run"))
            .order_by(_CHANGE.number.desc())
            .limit(MAX_SHOWN)
        ),
        run=run,
    )[::-1]
    notices = [Notice(f"compression_changed_{number}", text, "info", round, 1) for number, round, text in rows]
    if rows and (num_hidden := rows[0]["number"] - 1):
        text = f"the server's log has {num_hidden} earlier change(s) of codec"
        notices.insert(0, Notice("compression_changed_earlier", text, "info"))
    return notices
