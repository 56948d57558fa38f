"""Change a task's ``code_sha256`` in ``policy.toml`` and leave the rest of the file as its author wrote it."""

from __future__ import annotations

import os
import stat
import tomllib
from contextlib import suppress
from pathlib import Path

import tomlkit
from tomlkit.exceptions import TOMLKitError
from tomlkit.items import InlineTable

from ...core.files import atomic_write
from ...core.inputs import read_bytes, read_text
from ...core.toml_parser import parse_toml
from ...errors import ConfigError


def write_pin(path: Path, task: str, sha256: str) -> None:
    """Atomically pin ``task`` to ``sha256``, adding the task if it is not listed.

    Raises:
        ConfigError: the file is invalid, or cannot be edited without changing another setting.
        StoreError: it cannot be written.
    """
    rewrite_policy(path, set_pin(read_text(path), task, sha256, str(path.resolve())))


def rewrite_policy(path: Path, text: str) -> None:
    """Atomically replace a policy with UTF-8 text. Keep its line ends, permissions and owner, and follow a link."""
    path = path.resolve()
    if b"\r\n" in read_bytes(path).replace(b"\0", b""):
        text = text.replace("\n", "\r\n")
    status = path.stat()
    with atomic_write(path, mode=0o600) as file:
        with suppress(PermissionError):
            os.fchown(file.fileno(), status.st_uid, status.st_gid)
        os.fchmod(file.fileno(), stat.S_IMODE(status.st_mode))
        file.write(text.encode())


def set_pin(text: str, task: str, sha256: str, source: str) -> str:
    """Return the policy ``text`` with the new pin. The result is parsed to verify that nothing else has changed."""
    expected = parse_toml(text, source)
    expected.setdefault("tasks", {}).setdefault(task, {})["code_sha256"] = sha256
    with suppress(TOMLKitError, tomllib.TOMLDecodeError):
        document = tomlkit.parse(text)
        tasks = document.get("tasks", {})
        if task in tasks or isinstance(tasks, InlineTable):
            tasks.setdefault(task, tomlkit.inline_table())["code_sha256"] = sha256
            edited = tomlkit.dumps(document)
        else:  # tomlkit may put a new table among dotted keys, where it would capture those that follow
            edited = f'{text.rstrip()}\n\n[tasks."{task}"]\ncode_sha256 = "{sha256}"\n'
        if tomllib.loads(edited) == expected:
            return edited
    raise ConfigError(f"{source} cannot be edited safely", hint=f'set code_sha256 = "{sha256}" for {task} yourself')
