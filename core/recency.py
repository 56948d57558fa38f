"""Least-recently-used order of files, kept in their modification times and valid after the clock is set back."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

_STEP_NS = 1000


def mark_newest(path: Path, group: Iterable[Path]) -> None:
    """Make ``path``, which was just written or touched, the newest of ``group``. The others keep their order.

    Files that were written while the clock was fast would otherwise count as newer than every later one. They are
    dated back to just before ``path``.
    """
    with suppress(FileNotFoundError):
        limit_ns = path.stat().st_mtime_ns
        for modified_ns, other in reversed(_read_times(other for other in group if other != path)):
            if modified_ns < limit_ns:
                break
            limit_ns -= _STEP_NS
            with suppress(OSError):  # deleted meanwhile, or another user's
                os.utime(other, ns=(limit_ns, limit_ns))


def sort_oldest_first(group: Iterable[Path]) -> list[Path]:
    """Return the files that still exist, in the order in which ``mark_newest`` was last called for each."""
    return [path for _, path in _read_times(group)]


def _read_times(paths: Iterable[Path]) -> list[tuple[int, Path]]:
    times = []
    for path in paths:
        with suppress(FileNotFoundError):
            times.append((path.stat().st_mtime_ns, path))
    return sorted(times)
