"""Read a task's source and the local modules that it imports, and compute their digest. No task code runs here.

The digest covers the entry's file, or all ``.py`` files in its module's package, and whatever a covered file may load:

- ``import network`` covers ``network.py`` in the task's folder or the site's home.
- ``import_module(f"models.{name}")`` covers all modules in ``models/``.
- ``import_module(name)`` covers all modules in the task's folder, including unrelated scripts.
- ``sys.path.insert(0, FOLDER)`` covers the modules imported from that folder, and ``runpy.run_path(FILE)`` that file,
  if the path is built from constants and ``__file__``.
"""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from importlib.machinery import BuiltinImporter, FrozenImporter
from pathlib import Path

from ...core.files import sha256_file
from ...errors import ConfigError
from ...privacy.submitters.source import hash_code
from .locate import (
    Location,
    fingerprint,
    is_library,
    list_modules,
    list_python_files,
    locate,
    locate_on_path,
    locate_parts,
)
from .scan import scan_imports

FOLDER = "approved"  # in a site's home; it holds each unpacked version in a folder that is named after its digest
MAX_SOURCE_BYTES = 64 << 20
OWN_PACKAGE = __name__.partition(".")[0]
_UNPACKED = re.compile(rf"{FOLDER}/([0-9a-f]{{64}})/[^/]+")


@dataclass(frozen=True, slots=True)
class SourceFile:
    """One file of a task. ``content`` is None for a compiled module."""

    name: str
    sha256: str
    content: bytes | None = field(repr=False)

    @staticmethod
    def from_content(name: str, content: bytes) -> SourceFile:
        """Return a file with its digest."""
        return SourceFile(name, hashlib.sha256(content).hexdigest(), content)


@dataclass(frozen=True, slots=True)
class TaskCode:
    """A task's code as it was read at one moment.

    Attributes:
        module: The name of the entry's module.
        script: The file of a ``FILE.py:NAME`` entry; None for ``MODULE:NAME``.
        files: The files that the digest covers, by path.
        modules: The modules to import from the task's folder and the site's home, by name.
        folders: The folders whose modules count as the task's own code.
        sha256: The digest that a policy pins.
        runs_files: Whether the code runs files by path, as with ``runpy.run_path``.
    """

    module: str
    script: Path | None
    files: Mapping[Path, SourceFile]
    modules: Mapping[str, Location]
    folders: tuple[Path, ...]
    sha256: str
    runs_files: bool = False


def read_code(entry: str, base_folder: Path) -> TaskCode:
    """Read the code of ``entry``, which is ``FILE.py:NAME`` or ``MODULE:NAME``.

    Raises:
        ConfigError: the source cannot be found or read, or it came with a study and has been modified since.
    """
    source = entry.partition(":")[0]
    try:
        if approved := _UNPACKED.fullmatch(source):
            return _read_unpacked(base_folder.resolve() / source, approved[1])
        reader = _Reader(base_folder.resolve())
        return reader.read_script(source) if source.endswith(".py") else reader.read_module(source)
    except OSError as error:
        raise ConfigError(f"{error.filename} cannot be read: {error.strerror}") from None


def _read_unpacked(script: Path, sha256: str) -> TaskCode:
    code = _Reader(script.parent.resolve()).read_script(script.name)  # the modules in the home are not part of it
    if code.sha256 != sha256:
        raise ConfigError(
            f"the code in {script.parent} differs from the approved one, or imports files from elsewhere",
            hint="to restore its files, approve its study again",
        )
    return code


class _Reader:
    """Collects the files that are reachable from an entry through imports."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._root = home  # the folder with the entry's top-level module
        self._script: Path | None = None
        self._installed: dict[str, Location] = {}  # the entry's top-level module, if it is an installed one
        self._added: list[Path] = []  # folders that the code adds to sys.path
        self._files: dict[Path, SourceFile] = {}
        self._modules: dict[str, Location] = {}
        self._runs_files = False
        self._names: set[str] = set()
        self._prefixes: set[str] = set()
        self._scanned: set[tuple[Path, str]] = set()
        self._pending: list[tuple[Path, str]] = []

    def read_script(self, source: str) -> TaskCode:
        path = (self._home / source).resolve()
        if not path.is_file():
            raise ConfigError(f"there is no file {path}", hint="a path is relative to the site's home")
        self._root, self._script = path.parent, path
        self._cover(path, path.stem)
        return self._finish(path.stem, self._files[path].sha256)

    def read_module(self, module: str) -> TaskCode:
        name = module.partition(".")[0]
        top = self._choose(locate(self._home, name), locate_on_path(name), shadows=False) if name else None
        if top is None and (file := getattr(sys.modules.get(name), "__file__", None)):
            top = locate(Path(file).parents[Path(file).stem == "__init__"], name)
        parts = locate_parts(top, module) if top else {}
        file = parts[module].file if module in parts else None
        if top is None or file is None:
            raise ConfigError(f"there is no module {module!r}", hint="install its package here, or write FILE.py:NAME")
        self._root = (top.folder or file).parent
        package = file.parent if top.folder else None
        for path in list_python_files(package) if package else [file]:
            self._read(path)
        digest = self._hash_package(package) if package else self._files[file].sha256
        if name == OWN_PACKAGE:
            return TaskCode(module, None, self._files, {}, (), digest)
        if is_library(self._root):
            self._installed = {name: top}
        self._names.add(module)
        return self._finish(module, digest)

    def _finish(self, module: str, entry_sha256: str) -> TaskCode:
        own = set(self._files)
        self._follow_imports()
        parents = {self._modules[name].file for name in self._modules if module.startswith(f"{name}.")}
        imported = (
            (file.name, file.sha256)
            for path, file in self._files.items()
            if path not in own and not (path in parents and file.content == b"")  # an empty __init__.py has no code
        )
        digest = hash_code(entry_sha256, imported)
        folders = dict.fromkeys([*([] if self._installed else [self._root]), self._home, *self._added])
        return TaskCode(module, self._script, self._files, self._modules, tuple(folders), digest, self._runs_files)

    def _follow_imports(self) -> None:
        done: set[tuple[str, int]] = set()  # names are searched again when there is another folder to search
        expanded: set[tuple[str, int]] = set()
        while True:
            while self._pending:
                self._scan(*self._pending.pop())
            count = len(self._added)
            for prefix in self._prefixes - {prefix for prefix, seen in expanded if seen == count}:
                expanded.add((prefix, count))
                self._expand(prefix)
            for name in sorted(name for name in self._names if (name, count) not in done):
                done.add((name, count))
                self._resolve(name)
            if not self._pending:
                return

    def _scan(self, path: Path, module: str) -> None:
        imports = scan_imports(self._files[path].content or b"", path, module)
        # A script that imports its own name means an installed module, since importing itself would be of no use.
        self._names.update(name for name in imports.modules if path != self._script or name.split(".")[0] != module)
        self._prefixes |= imports.prefixes
        self._runs_files |= imports.runs_files
        for folder in sorted((self._root / folder).resolve() for folder in imports.folders):
            if folder not in (self._root, *self._added) and not is_library(folder):
                self._added.append(folder)
        for file in (Path(os.path.normpath(self._root / file)) for file in imports.files):
            if file.is_file():
                self._cover(file, file.stem)

    def _expand(self, prefix: str) -> None:
        """Add every local module that a computed name with this beginning may refer to."""
        package, dot, start = prefix.rpartition(".")
        if package:
            folders = [found[package].folder for found, _ in self._search(package) if package in found]
        else:
            folders = [*([] if self._installed else [self._root]), *self._added]
        for folder in filter(None, folders):
            names = (f"{package}{dot}{name}" for name in list_modules(folder, start))
            self._names.update(name.removesuffix(".__init__") for name in names)

    def _resolve(self, module: str) -> None:
        for found, provided in self._search(module):
            files = {name: location.file for name, location in found.items() if location.file}
            if provided and files:
                self._modules |= found
            for name, file in files.items():
                if file in self._files or not self._installed or not file.is_relative_to(self._root):
                    self._cover(file, name)

    def _search(self, module: str) -> list[tuple[dict[str, Location], bool]]:
        """Return the local candidates for a module, and for each whether foedus has to make it importable."""
        name = module.partition(".")[0]
        if name in self._installed:
            return [(locate_parts(self._installed[name], module), False)]
        if name in (OWN_PACKAGE, "__main__") or BuiltinImporter.find_spec(name) or FrozenImporter.find_spec(name):
            return []
        found = [(top, False) for folder in self._added if (top := locate(folder, name))]
        for folder in [self._home] if self._installed else [self._root, self._home]:
            if local := locate(folder, name):
                shadows = self._script is not None and folder == self._root
                if self._choose(local, locate_on_path(name), shadows=shadows) is local:
                    found.append((local, True))
                    break
        return [(locate_parts(top, module), provided) for top, provided in found]

    @staticmethod
    def _choose(local: Location | None, other: Location | None, *, shadows: bool) -> Location | None:
        """Choose between a local module and one on ``sys.path``. As in Python, a namespace package comes last."""
        if local is None or other is None:
            return local or other
        return local if local.is_same(other) or other.file is None or (shadows and local.file) else other

    def _cover(self, path: Path, module: str) -> None:
        self._read(path)
        if (path, module) not in self._scanned:
            self._scanned.add((path, module))
            self._pending.append((path, module))

    def _read(self, path: Path) -> None:
        if path in self._files:
            return
        name = os.path.relpath(path, self._root)
        if not path.is_relative_to(self._root) and path.is_relative_to(self._home) and not self._added:
            name = f"<home>/{path.relative_to(self._home)}"
        if path.suffix != ".py" and path != self._script:
            self._files[path] = SourceFile(name, _hash_compiled(path, fingerprint(path)), None)
            return
        if path.stat().st_size > MAX_SOURCE_BYTES:
            raise ConfigError(f"{path} is larger than {MAX_SOURCE_BYTES} bytes", hint="keep data in separate files")
        self._files[path] = SourceFile.from_content(name, path.read_bytes())

    def _hash_package(self, package: Path) -> str:
        contents = {path.relative_to(package).as_posix(): file.content or b"" for path, file in self._files.items()}
        digest = hashlib.sha256()
        for name, content in sorted(contents.items()):
            digest.update(os.fsencode(f"{name}\0{len(content)}\0") + content)
        return digest.hexdigest()


@lru_cache(maxsize=256)
def _hash_compiled(path: Path, _key: tuple[int, ...]) -> str:
    return sha256_file(path)
