"""Import a task from its ``FILE.py:NAME`` or ``MODULE:NAME`` entry, and hash its source code."""

from __future__ import annotations

import difflib
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, cast

from ...core.extras import diagnose_import
from ...errors import ConfigError, FoedusError
from ..data.held_out.seed import split_seed
from ..task import Task
from ..task_source.importer import import_code
from ..task_source.snapshot import MAX_SOURCE_BYTES as MAX_SOURCE_BYTES
from ..task_source.snapshot import TaskCode, read_code
from ..task_source.store import is_reviewed

_METHODS = ("layout", "initial", "train", "evaluate")
_VERIFIED: dict[tuple[str, Path], TaskCode] = {}  # what require_code checked, until it is loaded


def load_task(entry: str, parameters: Mapping[str, Any], base_folder: Path) -> Task:
    """Import a task. If ``entry`` names a class or function, call it with ``parameters``.

    Raises:
        ConfigError: the entry cannot be imported or does not produce a task.
    """
    value = _load_attribute(entry, base_folder, f"{entry} {parameters!r}")
    if _is_task(value):
        if parameters and hasattr(value, "with_site_parameters"):
            return cast("Task", value.with_site_parameters(parameters))
        if parameters:
            raise ConfigError(
                f"{entry} is a task object, not a function that creates one, so it takes no parameters",
                hint="omit --with, or remove the task's parameters from site.toml",
            )
        return cast("Task", value)
    if not callable(value):
        raise ConfigError(f"{entry} is a {type(value).__name__}, expected a task or a function that returns one")
    task = _call_user_code(f"{entry} failed to create the task", lambda: value(**parameters))
    if not _is_task(task):
        raise ConfigError(
            f"{entry} returned a {type(task).__name__}, expected a task",
            hint=f"a task has a name and the methods {', '.join(_METHODS)}",
        )
    return cast("Task", task)


def load_attribute(entry: str, base_folder: Path) -> Any:
    """Import the object that ``entry`` names.

    Raises:
        ConfigError: the file, module or attribute is missing or fails.
    """
    return _load_attribute(entry, base_folder, entry)


def _load_attribute(entry: str, base_folder: Path, label: str) -> Any:
    source, _, attribute = entry.partition(":")
    if not source or not attribute:
        raise ConfigError(f"{entry!r} is not FILE.py:NAME or MODULE:NAME", hint="for example training.py:task")
    value: Any = _import_source(entry, base_folder, label)
    for part in attribute.split("."):
        if not hasattr(value, part):
            raise ConfigError(f"{source} has no attribute {attribute!r}", hint=_suggest_name(value, part))
        value = getattr(value, part)
    return value


def code_sha256(entry: str, base_folder: Path) -> str:
    """Return the hex SHA-256 of a task's code, without running any of it.

    It covers the entry's file, or every ``.py`` file of its package, and the local modules that these import. For a
    single file without local imports, it is the SHA-256 of the content.

    Raises:
        ConfigError: the source cannot be found or read.
    """
    return read_code(entry, base_folder).sha256


def require_code(entry: str, base_folder: Path, expected_sha256: str) -> None:
    """Raise ``ConfigError`` unless the task's code on this machine has the expected digest.

    The next load of ``entry`` in this process runs the bytes that were checked, even if the files change in between.
    """
    code, key = read_code(entry, base_folder), (entry, base_folder.resolve())
    _VERIFIED.pop(key, None)
    if code.sha256 != expected_sha256:
        raise ConfigError(
            f"the code of {entry} has the digest {code.sha256}, not {expected_sha256} as the site expects",
            hint="install the same code on all machines, and run 'foedus site approve' after a change",
        )
    _VERIFIED[key] = code


def _import_source(entry: str, base_folder: Path, label: str) -> ModuleType:
    home = base_folder.resolve()
    code = _VERIFIED.pop((entry, home), None) or read_code(entry, home)
    strict = is_reviewed(home, code.sha256)
    try:
        failure = f"{code.script or code.module} could not be imported"
        return cast("ModuleType", _call_user_code(failure, lambda: import_code(code, home, label=label, strict=strict)))
    except ConfigError as error:
        if code.script and "relative import" in str(error.__cause__):
            error.hint = error.hint or (
                "a task's file runs like a script: write 'from network import …' without the dot, "
                f"or name the task as a module of its package, PACKAGE.{code.module}:NAME"
            )
        raise


def _call_user_code(failure: str, run: Any) -> Any:
    """Run the site's own code, which may split its data. Whatever it raises becomes a ConfigError."""
    try:
        with split_seed():
            return run()
    except FoedusError:
        raise
    except Exception as error:
        if diagnosis := diagnose_import(error):
            raise ConfigError(f"{failure}: {diagnosis}", hint=diagnosis.hint) from error
        raise ConfigError(f"{failure}: {type(error).__name__}: {error}") from error


def _is_task(value: object) -> bool:
    if isinstance(value, type):
        return False
    return isinstance(getattr(value, "name", None), str) and all(
        callable(getattr(value, method, None)) for method in _METHODS
    )


def _suggest_name(module: object, wanted: str) -> str:
    near = difflib.get_close_matches(wanted, [name for name in dir(module) if not name.startswith("_")], 1)
    return f"did you mean {near[0]}?" if near else ""
