"""The oldest SQLite that can hold the state of a server or a site."""

from __future__ import annotations

import sqlite3

from ..errors import ConfigError


def require_sqlite() -> None:
    """Raise ``ConfigError`` if Python's SQLite lacks STRICT tables."""
    if sqlite3.sqlite_version_info < (3, 37):
        raise ConfigError(
            f"foedus needs SQLite 3.37 or newer, but this Python uses {sqlite3.sqlite_version}",
            hint="use a Python that brings its own SQLite, such as that of uv or conda-forge",
        )
