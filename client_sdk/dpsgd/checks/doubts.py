"""Findings of a rehearsal that prove no fault. They go to the server, so they must come from synthetic values."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_doubts: ContextVar[list[str]] = ContextVar("foedus_doubts")


@contextmanager
def collect_doubts() -> Iterator[list[str]]:
    """Collect the doubts that are noted within the block."""
    token = _doubts.set([])
    try:
        yield _doubts.get()
    finally:
        _doubts.reset(token)


def note_doubts(*clauses: str) -> None:
    """Add warnings to the review of the run that is being rehearsed."""
    _doubts.get([]).extend(clauses)
