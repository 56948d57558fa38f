"""The start of a site under systemd or in a container."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ...errors import StoreError
from ..files import write_private
from ..output import format_time


@contextmanager
def record_failure(path: Path, config: Path) -> Iterator[None]:
    """Store why a service fails, for the doctor. The site deletes the file once it has started."""

    def record(problem: str, hint: str) -> None:
        is_service = _is_unit() or 1 in (os.getpid(), os.getppid())  # a container's first process, or its init's child
        with suppress(OSError, StoreError):
            if is_service and config.exists():
                write_private(path, json.dumps([f"at {format_time(time.time())}, the service {problem}", hint]))

    if not read_failure(path):  # a process that hangs or is killed reports nothing
        record("began a start that has not finished", "wait for its tasks to load, or read its log")
    try:
        yield
    except Exception as error:
        record(f"failed: {error}", getattr(error, "hint", "") or "fix the cause, and restart the service")
        raise


def read_failure(path: Path) -> tuple[str, str] | None:
    """Return the problem and the hint that ``record_failure`` has stored, if any."""
    with suppress(OSError, ValueError):
        problem, hint = json.loads(path.read_bytes())
        return problem, hint
    return None


def _is_unit() -> bool:
    return os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid())
