"""Find the files of modules by Python's rules, without importing anything."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from importlib.machinery import BYTECODE_SUFFIXES, EXTENSION_SUFFIXES, SOURCE_SUFFIXES, PathFinder
from itertools import islice
from pathlib import Path

SUFFIXES = (*EXTENSION_SUFFIXES, *SOURCE_SUFFIXES, *BYTECODE_SUFFIXES)  # in order of precedence
MAX_NAMESPACE_ENTRIES = 200  # a larger folder without __init__.py is taken for data when searching for modules
ADDED_HOMES: set[str] = set()  # the entries that foedus appended to sys.path

_SETTLED_NS = 3_000_000_000  # a younger timestamp may be too coarse to reveal another change


@dataclass(frozen=True, slots=True)
class Location:
    """Where a module is. A plain module has no ``folder``, and a namespace package has no ``file``."""

    file: Path | None
    folder: Path | None = None

    def is_same(self, other: Location) -> bool:
        """Return whether both are the same module, following symbolic links."""
        return os.path.realpath(self.file or self.folder or "") == os.path.realpath(other.file or other.folder or "")


def locate(folder: Path, name: str) -> Location | None:
    """Find the module with the undotted ``name`` in ``folder``."""
    if not name or os.sep in name:
        return None
    package = folder / name if os.path.isdir(folder / name) else None  # noqa: PTH112  # Path.is_dir may raise
    if package and (file := _find_file(package, "__init__")):
        return Location(file, package)
    if file := _find_file(folder, name):
        return Location(file)
    return Location(None, package) if package else None


def locate_parts(top: Location, module: str) -> dict[str, Location]:
    """Return the locations of a dotted name and its parents, as far as they exist below the top-level module."""
    name, *rest = module.split(".")
    found = {name: top}
    for part in rest:
        folder = found[name].folder
        if folder is None or (location := locate(folder, part)) is None:
            break
        name = f"{name}.{part}"
        found[name] = location
    return found


def locate_on_path(name: str) -> Location | None:
    """Find a top-level module as the interpreter would if no task had been loaded."""
    for finder in sys.meta_path:
        if getattr(finder, "imports_task_code", False) or not hasattr(finder, "find_spec"):
            continue
        path = [entry for entry in sys.path if entry not in ADDED_HOMES] if finder is PathFinder else None
        if spec := finder.find_spec(name, path):
            folder = next(iter(spec.submodule_search_locations or ()), None)
            return Location(Path(spec.origin) if spec.origin else None, Path(folder) if folder else None)
    return None


def is_library(path: Path) -> bool:
    """Return whether ``path`` is in the standard library or among the installed packages."""
    return bool({"site-packages", "dist-packages"} & set(path.parts)) or path.is_relative_to(Path(os.__file__).parent)


def list_python_files(folder: Path) -> Iterator[Path]:
    """Yield all ``.py`` files below ``folder``, without entering linked folders."""
    files, folders, _ = _list_folder(folder, None)
    yield from (folder / name for name in files if name.endswith(".py"))
    for name in folders:
        if not (folder / name).is_symlink():
            yield from list_python_files(folder / name)


def list_modules(
    folder: Path, prefix: str = "", parents: tuple[str, ...] = (), *, descend: bool = True
) -> Iterator[str]:
    """Yield the dotted names, starting with ``prefix``, of the modules below ``folder``.

    Skips hidden folders, environments, and folders without ``__init__.py`` that are large or have no module in their
    first two levels.
    """
    real = os.path.realpath(folder)
    limit = MAX_NAMESPACE_ENTRIES if parents and not _find_file(folder, "__init__") else None
    files, folders, complete = _list_folder(folder, limit)
    if real in parents or not complete or (parents and ("pyvenv.cfg" in files or "conda-meta" in folders)):
        return
    yield from (name for file in files if (name := file.partition(".")[0]).startswith(prefix) and name != "pyvenv")
    for name in folders if files or descend else ():
        if name.startswith(prefix) and "." not in name and name != "__pycache__":
            inner = list_modules(folder / name, "", (*parents, real), descend=bool(files) or not parents)
            yield from (f"{name}.{module}" for module in inner)


def fingerprint(path: Path) -> tuple[int, ...]:
    """Return a cache key that differs after any change to a file, or to the list of a folder's entries."""
    status, now = path.stat(), time.time_ns()
    recent = now - status.st_ctime_ns < _SETTLED_NS
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns, now if recent else 0


def _find_file(folder: Path, stem: str) -> Path | None:
    return next(filter(os.path.isfile, (folder / f"{stem}{suffix}" for suffix in SUFFIXES)), None)


def _list_folder(folder: Path, limit: int | None) -> tuple[list[str], list[str], bool]:
    """Return the names of module files and of subfolders, and whether there are at most ``limit`` entries."""
    try:
        return _read_folder(folder, limit, fingerprint(folder))
    except (PermissionError, FileNotFoundError):  # Python cannot import from it either
        return [], [], True


@lru_cache(maxsize=1 << 16)
def _read_folder(folder: Path, limit: int | None, _key: tuple[int, ...]) -> tuple[list[str], list[str], bool]:
    files, folders, count = [], [], 0
    with os.scandir(folder) as entries:
        for entry in islice(entries, None if limit is None else limit + 1):
            count += 1
            if entry.is_dir():
                folders.append(entry.name)
            elif entry.name.endswith((*SUFFIXES, "pyvenv.cfg")):
                files.append(entry.name)
    return files, folders, limit is None or count <= limit
