"""Import a task from its ``FILE.py:NAME`` or ``MODULE:NAME`` entry, and hash its source code."""

from __future__ import annotations

import difflib
import hashlib
import importlib
import importlib.util
import sys
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, cast

from ..core.extras import diagnose_import
from ..errors import ConfigError, FoedusError
from .task import Task

MAX_SOURCE_BYTES = 64 << 20
_METHODS = ("layout", "initial", "train", "evaluate")


def load_task(entry: str, parameters: Mapping[str, Any], base_folder: Path) -> Task:
    """Import a task. If ``entry`` names a class or function, call it with ``parameters``.

    Raises:
        ConfigError: the entry cannot be imported or does not produce a task.
    """
    value = load_attribute(entry, base_folder)
    if _is_task(value):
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
    source, _, attribute = entry.partition(":")
    if not source or not attribute:
        raise ConfigError(f"{entry!r} is not FILE.py:NAME or MODULE:NAME", hint="for example training.py:task")
    value: Any = _import_source(source, base_folder)
    for part in attribute.split("."):
        if not hasattr(value, part):
            raise ConfigError(f"{source} has no attribute {attribute!r}", hint=_suggest_name(value, part))
        value = getattr(value, part)
    return value


def code_sha256(entry: str, base_folder: Path) -> str:
    """Return the hex SHA-256 of a task's source.

    For a single file, it covers the content. For a package or a module in one, it covers the name, length and content
    of every ``.py`` file in the package and its subfolders, sorted by name.

    Raises:
        ConfigError: the source cannot be found or read.
    """
    path = _source_path(entry.partition(":")[0], base_folder)
    try:
        if path.is_file():
            return hashlib.sha256(path.read_bytes()).hexdigest()
        digest = hashlib.sha256()
        for name in sorted(file.relative_to(path).as_posix() for file in path.rglob("*.py")):
            content = (path / name).read_bytes()
            digest.update(f"{name}\0{len(content)}\0".encode() + content)
        return digest.hexdigest()
    except OSError as error:
        raise ConfigError(f"{error.filename} cannot be read: {error.strerror}") from None


def require_code(entry: str, base_folder: Path, expected_sha256: str) -> None:
    """Raise ``ConfigError`` unless the task's source on this machine has the expected digest."""
    value = code_sha256(entry, base_folder)
    if value != expected_sha256:
        raise ConfigError(
            f"the code of {entry} has the digest {value}, not {expected_sha256} as when the site was started",
            hint="install the same code on all machines, and restart 'foedus site up' after a change",
        )


def _import_source(source: str, base_folder: Path) -> ModuleType:
    path = _source_path(source, base_folder)
    if not source.endswith(".py"):
        return cast(
            "ModuleType", _call_user_code(f"{source} could not be imported", lambda: importlib.import_module(source))
        )
    # Register the module under a unique name, so that its classes can be pickled.
    name = f"foedus_task_{path.stem}_{hashlib.sha256(str(path).encode()).hexdigest()[:8]}"
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise ConfigError(f"{path} cannot be imported")
    module, loader = importlib.util.module_from_spec(spec), spec.loader
    sys.modules[name] = module
    try:
        _call_user_code(f"{path} could not be imported", lambda: loader.exec_module(module))
    except FoedusError as error:
        del sys.modules[name]
        error.hint = error.hint or _suggest_package(path, error.__cause__)
        raise
    return module


def _suggest_package(path: Path, error: BaseException | None) -> str:
    """Return the fix for a single file that imports a module beside it; "" for any other error."""
    if not isinstance(error, ImportError):
        return ""
    module = (error.name or "").partition(".")[0]
    beside = module and ((path.parent / f"{module}.py").is_file() or (path.parent / module).is_dir())
    if not beside and "relative import" not in str(error):
        return ""
    return (
        f"a single file cannot import the files beside it, so make a package: put them in a folder mytask with an "
        f"empty __init__.py, write 'from .{module or 'module'} import …', and name mytask.{path.stem}:NAME; the folder "
        "belongs in the site's home, or in the current folder for 'foedus task'"
    )


def _source_path(source: str, base_folder: Path) -> Path:
    """Return the file of a standalone module, or the folder of the enclosing package."""
    if source.endswith(".py"):
        path = (base_folder / source).resolve()
        if not path.is_file():
            raise ConfigError(f"there is no file {path}", hint="a path is relative to the site's home")
        if path.stat().st_size > MAX_SOURCE_BYTES:
            raise ConfigError(f"{path} is larger than {MAX_SOURCE_BYTES} bytes", hint="keep data in separate files")
        return path
    _extend_import_path(base_folder)
    spec = _call_user_code(f"{source} could not be found", lambda: importlib.util.find_spec(source))
    if spec is None or not spec.origin:
        raise ConfigError(f"there is no module {source!r}", hint="install its package here, or write FILE.py:NAME")
    path = Path(spec.origin)
    return path.parent if path.name == "__init__.py" or "." in source else path


def _extend_import_path(base_folder: Path) -> None:
    """Append the site's home to ``sys.path``, where it cannot shadow installed packages."""
    folder = str(base_folder.resolve())
    if folder not in sys.path:
        sys.path.append(folder)


def _call_user_code(failure: str, run: Any) -> Any:
    """Run the site's own code; whatever it raises becomes a ConfigError with the cause attached."""
    try:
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
