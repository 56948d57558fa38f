"""A run's sites at the server: who takes part, who is waited for, and who has missed rounds."""

from __future__ import annotations

from ..federation import Federation


def announce_amendment(fed: Federation, run_id: str) -> None:
    """Make a waiting run read its plan and its sites again. Call it after an amendment is stored."""
    fed.feed.publish("run_amended", run=run_id)
