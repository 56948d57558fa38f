"""The environment variables and working directory that a worker shares with its site.

A program may change them after it has loaded a task, for example to load another site. Every worker therefore imports
the task in the original environment and performs calls in the current one, as a thread would.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .channel import Message


@dataclass(frozen=True, slots=True)
class Environment:
    """A snapshot of a process's environment. ``folder`` is None if it is unknown or has been deleted."""

    variables: Mapping[str, str]
    folder: str | None = None

    @staticmethod
    def capture() -> Environment:
        """Return the current environment of this process."""
        folder = None
        with suppress(OSError):
            folder = str(Path.cwd())
        return Environment(dict(os.environ), folder)

    def list_changes(self, old: Environment) -> Message:
        """Return only what differs from ``old``, so that a task's own changes are kept."""
        names = {name for name, _ in self.variables.items() ^ old.variables.items()}
        folder = None if self.folder == old.folder else self.folder
        return {"variables": {name: self.variables.get(name) for name in names}, "folder": folder}


def apply_changes(changes: Message) -> None:
    """Apply the result of ``Environment.list_changes`` to this process."""
    for name, value in changes["variables"].items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if changes["folder"] is not None:
        os.chdir(changes["folder"])
