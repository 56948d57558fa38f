"""Collect the source that a researcher sends with a study: the task's file and the local modules that it imports."""

from __future__ import annotations

import re
from pathlib import Path

from ...core.configuration import validate
from ...errors import ConfigError
from ...privacy.submitters.source import TaskSource
from .scan import parse_source, scan_imports
from .snapshot import read_code

# Private keys, a password in a URL, the tokens of Hugging Face, GitHub and AWS, and a string that is named as a secret.
_SECRET = re.compile(
    rb"PRIVATE KEY-----|://[^\s/:@{}]+:[^\s/@{}%$]+@|\b(hf_[A-Za-z0-9]{30}|gh[opsu]_\w{30}|github_pat_\w{30}|AKIA[A-Z0-9]{16})"
    rb"""|(?i:passw(or)?d|secret|(api|secret|access)_?key|(api|auth|access)_token)"""
    rb"""["']? *(: *str *=|[=:]) *["'][^\s"'{$]+["']"""
)


def pack_source(entry: str) -> TaskSource:
    """Read a task's code for ``Client.submit`` or ``Client.amend``, without running it.

    Args:
        entry: The task, or a function that returns it, as ``FILE.py:NAME``.

    Raises:
        ConfigError: The code cannot be read, or cannot be sent.
    """
    code, files = read_code(entry, Path.cwd()), {}
    if code.script is None:
        raise ConfigError(f"{entry} names a module", hint="name the task as FILE.py:NAME")
    folder = code.script.parent
    for path, file in code.files.items():
        if file.content is None or not path.resolve().is_relative_to(folder):
            hint = f"move its source into {folder}, or have the sites install it as a package"
            raise ConfigError(f"the task imports {path}, which is compiled or outside the task's folder", hint=hint)
        try:
            parse_source(file.content)
            files[path.relative_to(folder).as_posix()] = file.content.decode()
        except (SyntaxError, ValueError) as error:
            raise ConfigError(f"{path} is not valid Python in UTF-8: {error}") from None
        if "" in scan_imports(file.content, path, path.stem).prefixes:
            hint = "import the modules by name, or from a package, as in import_module(f'models.{name}')"
            raise ConfigError(f"{path} computes a module's name, which may be any script in {folder}", hint=hint)
        if secret := _SECRET.search(file.content):
            line = file.content.count(b"\n", 0, secret.start()) + 1
            hint = "read it from the environment, or make it an argument that each site gives"
            raise ConfigError(f"line {line} of {path} seems to hold a password, a token or a key", hint=hint)
    values = {"entry": f"{code.script.name}:{entry.partition(':')[2]}", "files": files}
    return validate(TaskSource, values, "the task's source")
