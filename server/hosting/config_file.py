"""Edits of ``server.toml`` that keep its comments and layout."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping

import tomlkit

from ...core.configuration import read_toml, validate
from ...core.files import atomic_write
from ...core.inputs import read_text
from ..config import URL_VARIABLES, ServerConfig, ServerHome


def format_config(home: ServerHome, values: Mapping[str, object]) -> str:
    """Return the text of ``server.toml`` with top-level keys set, or raise ConfigError if it would be invalid."""
    validate(ServerConfig, {**read_toml(home.config), **values}, str(home.config))
    document = tomlkit.parse(read_text(home.config))
    added = {key: value for key, value in values.items() if key not in document}
    document.update({key: value for key, value in values.items() if key not in added})
    # tomlkit would append new keys below the comments that describe the first table.
    text = tomlkit.dumps(document)
    header = re.match(r"(?:[ \t]*#.*\n)*", text)
    start = header.end() if header else 0
    return text[:start] + tomlkit.dumps(added) + text[start:]


def replace_config(home: ServerHome, text: str) -> None:
    """Atomically replace ``server.toml``, or the file that it links to, with one that only its owner can read."""
    path = home.config.resolve()
    with atomic_write(path, mode=0o600) as file:
        if os.geteuid() == 0:  # the server's user must still be able to read it
            os.fchown(file.fileno(), path.stat().st_uid, path.stat().st_gid)
        file.write(text.encode())


def strip_urls(home: ServerHome) -> str:
    """Return the text of ``server.toml`` without the database and storage URLs."""
    document = tomlkit.parse(read_text(home.config))
    for key in URL_VARIABLES:
        document.pop(key, None)
    return tomlkit.dumps(document)
