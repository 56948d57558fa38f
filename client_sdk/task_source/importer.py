"""Import a task from the bytes that its digest covers.

The task's folder is not put on ``sys.path``. An import hook serves its modules from a ``TaskCode``, so later edits and
cached bytecode have no effect, and refuses the folder's other modules. A module keeps its name unless an installed
module or another task's module has it. It then gets a unique name, to which the task's own imports are redirected.
A pickle that was written outside foedus cannot refer to such a module.
"""

from __future__ import annotations

import builtins
import hashlib
import importlib
import logging
import os
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cache
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import CodeType, FrameType, ModuleType
from typing import Any

from ...core.files import sha256_file
from . import import_watch as seeded_imports
from .locate import ADDED_HOMES, Location, is_library, locate, locate_on_path
from .snapshot import OWN_PACKAGE, TaskCode

_log = logging.getLogger(__name__)
_IMPORT_MACHINERY = ("importlib", "_frozen_importlib", "_frozen_importlib_external", "runpy")


@dataclass(frozen=True, slots=True, eq=False)
class _Imported:
    """A task's code in this process.

    Attributes:
        code: The code.
        names: The name in ``sys.modules`` of each top-level module in ``code.modules``.
        modules: The modules to serve, by their name in ``sys.modules``.
        paths: The keys of ``code.files``, by real path.
        search_path: The real paths in ``sys.path`` before the task ran.
        strict: Refuse uncovered modules even if they are on ``sys.path``, instead of warning.
    """

    code: TaskCode
    names: Mapping[str, str]
    modules: Mapping[str, Location]
    paths: Mapping[str, Path]
    search_path: frozenset[str]
    strict: bool


_TASKS: dict[str, _Imported] = {}  # by the name of the entry's module; replaced as a whole, so readers need no lock
_FIRST_LABELS: dict[str, str] = {}  # the use of a single file that has its shortest unique name
_LOCK = threading.RLock()


def import_code(code: TaskCode, home: Path, *, label: str, strict: bool) -> ModuleType:
    """Import and return the module of a task's entry.

    A single file runs again on each call, so that callers share no state. Other code runs once, until it changes.

    Args:
        code: the code to import.
        home: the site's home.
        label: distinguishes the uses of a single file; the latest module of each use stays picklable.
        strict: refuse local modules that the digest does not cover even if they are on ``sys.path``.
    """
    if code.module.partition(".")[0] == OWN_PACKAGE and code.script is None:
        return importlib.import_module(code.module)
    with _LOCK:
        if code.script is None and str(home) not in sys.path:
            sys.path.append(str(home))  # last, where it cannot shadow installed packages
            ADDED_HOMES.add(str(home))
        _forget_outdated(code)
        names = {name: _choose_name(name, location) for name, location in code.modules.items() if "." not in name}
        modules = {_rename(name, names): location for name, location in code.modules.items()}
        name = _rename(code.module, names)
        if code.script and code.modules.get(code.module) != Location(code.script):
            name = _make_unique_name(code.module, code.script)
            if len(code.files) == 1:
                if _FIRST_LABELS.setdefault(name, label) != label:
                    name = _make_unique_name(code.module, f"{code.script}:{label}")
                sys.modules.pop(name, None)
            modules[name] = Location(code.script)
        paths = {os.path.realpath(path): path for path in code.files}
        search_path = frozenset(map(os.path.realpath, sys.path))
        _install({name: _Imported(code, names, modules, paths, search_path, strict)})
        return importlib.import_module(name)


def _install(tasks: Mapping[str, _Imported]) -> _ChildHook:
    global _TASKS
    _TASKS = {name: task for name, task in _TASKS.items() if name not in tasks} | dict(tasks)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _FINDER)
    if any(task.code.runs_files for task in tasks.values()):
        _watch_files_run_by_path()
    if not any(entry is _CHILD_HOOK for entry in sys.path):
        sys.path.append(_CHILD_HOOK)
    return _CHILD_HOOK


class _ChildHook(str):
    """An entry of ``sys.path`` that installs the loaded tasks in child processes.

    ``multiprocessing`` (spawn and forkserver) and joblib send ``sys.path`` to a child by pickle before anything else.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return _install, (_TASKS,)


_CHILD_HOOK = _ChildHook("<foedus task code>")


def _forget_outdated(code: TaskCode) -> None:
    """Unload the tasks that hold another version of this code."""
    for key, task in _TASKS.items():
        old = task.code
        changed = any(old.files[path].sha256 != file.sha256 for path, file in code.files.items() if path in old.files)
        same_entry = (old.module, old.script, old.folders[0]) == (code.module, code.script, code.folders[0])
        if changed or (same_entry and old.sha256 != code.sha256):
            _forget(key)


def unload_tasks() -> None:
    """Unload the code of all tasks, so that the next import runs it again with new global state."""
    with _LOCK:
        for key in _TASKS:
            _forget(key)


def _forget(key: str) -> None:
    global _TASKS
    task = _TASKS[key]
    _TASKS = {other: kept for other, kept in _TASKS.items() if other != key}
    for name, module in list(sys.modules.items()):
        loader = vars(module).get("__loader__") if type(module) is ModuleType else None
        served = isinstance(loader, _Loader) and Path(loader.path) in task.code.files
        if served or (name in task.modules and task.modules[name].file is None):
            del sys.modules[name]


def _choose_name(name: str, location: Location) -> str:
    """Return ``name`` if it can mean nothing but this module in this process, and a unique name otherwise."""
    others = [task.modules[name] for task in _TASKS.values() if name in task.modules]
    if (on_path := locate_on_path(name)) and on_path.file:
        others.append(on_path)
    if (module := sys.modules.get(name)) is not None:
        file, folder = getattr(module, "__file__", None), next(iter(getattr(module, "__path__", ())), None)
        others.append(Location(Path(file) if file else None, Path(folder) if folder else None))
    return name if all(map(location.is_same, others)) else _make_unique_name(name, location.file or location.folder)


def _make_unique_name(name: str, origin: object) -> str:
    return f"foedus_task_{name.replace('.', '_')}_{hashlib.sha256(os.fsencode(str(origin))).hexdigest()[:8]}"


def _rename(module: str, names: Mapping[str, str]) -> str:
    top, dot, rest = module.partition(".")
    return f"{names.get(top, top)}{dot}{rest}"


class _Loader(SourceFileLoader):
    """Runs a file's content as it was hashed. It neither reads nor writes bytecode."""

    def __init__(self, name: str, path: Path, content: bytes, names: Mapping[str, str]) -> None:
        super().__init__(name, str(path))
        self._content, self._names = content, {old: new for old, new in names.items() if old != new}

    def get_code(self, fullname: str | None) -> CodeType:  # noqa: ARG002
        return compile(self._content, self.path, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        if self._names:
            vars(module)["__builtins__"] = vars(builtins) | {"__import__": self._import}
        super().exec_module(module)

    def _import(
        self, name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
    ) -> ModuleType:
        # C code passes an empty list, and then looks up the unchanged name in sys.modules.
        if level or fromlist == []:
            return builtins.__import__(name, globals, locals, fromlist, level)
        module = builtins.__import__(_rename(name, self._names), globals, locals, fromlist, level)
        return _Importlib(self._names) if module is importlib else module


class _Importlib(ModuleType):
    """``importlib`` as seen by a task with renamed modules."""

    def __init__(self, names: Mapping[str, str]) -> None:
        super().__init__("importlib")
        self._names = names

    def __getattr__(self, name: str) -> Any:
        return getattr(importlib, name)

    def __reduce__(self) -> tuple[Any, ...]:
        return _Importlib, (self._names,)

    def import_module(self, name: str, package: str | None = None) -> ModuleType:
        return importlib.import_module(_rename(name, self._names), package and _rename(package, self._names))


class _AliasLoader(SourceFileLoader):
    """Gives a task's file, which runs under a unique name, its plain name too."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self.name)


class _Finder:
    """Serves the files that a task's digest covers, and keeps its other local modules from running unnoticed."""

    imports_task_code = True

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        tasks = list(reversed(_TASKS.values()))
        for task in tasks:
            if name in task.modules:
                return _make_spec(task, name, task.modules[name])
        if name.partition(".")[0] == OWN_PACKAGE:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if spec is None:
            return None if path is not None else _explain_missing(name)
        if spec.origin is None:
            return spec
        real, callers = os.path.realpath(spec.origin), _find_callers()
        for task in [*callers.tasks, *tasks]:
            if real in task.paths and (task in callers.tasks or task.code.script is None):
                if task.paths[real] == task.code.script and path is None:
                    return _make_alias(task, name)
                folder = Path(spec.origin).parent if spec.submodule_search_locations else None
                return _make_spec(task, name, Location(task.paths[real], folder))
        if not is_library(Path(spec.origin)):
            _check_uncovered(name, spec, callers)
        return spec


_FINDER = _Finder()


@dataclass(frozen=True, slots=True)
class _Callers:
    """The tasks on the call stack of an import, innermost first.

    Attributes:
        direct: The import is in a task's own code rather than in a library that it calls.
        probing: The caller only asks whether the module exists.
        importing: The caller imports a module by name.
    """

    tasks: list[_Imported]
    direct: bool
    probing: bool
    importing: bool


def _find_callers() -> _Callers:
    files: list[str] = []
    frame: FrameType | None = sys._getframe(1)
    probing = importing = False
    while frame:
        module = str(frame.f_globals.get("__name__"))
        if module not in (__name__, seeded_imports.__name__) and module.partition(".")[0] not in _IMPORT_MACHINERY:
            files.append(frame.f_code.co_filename)
        elif not files:
            probing |= module == "importlib.util"
            importing |= frame.f_code.co_name in ("_find_and_load", "reload")
        frame = frame.f_back
    owners = {str(path): task for task in _TASKS.values() for path in task.code.files}
    direct = bool(files) and files[0] in owners
    return _Callers([owners[file] for file in files if file in owners], direct, probing, importing)


def _make_spec(task: _Imported, name: str, location: Location) -> ModuleSpec | None:
    folders = [str(location.folder)] if location.folder else None
    if location.file is None:
        spec = ModuleSpec(name, None, is_package=True)
        spec.submodule_search_locations = folders
        return spec
    file = task.code.files[location.file]
    if file.content is None and sha256_file(location.file) != file.sha256:
        raise ImportError(f"{location.file} has changed since the task was loaded", name=name)
    loader = None if file.content is None else _Loader(name, location.file, file.content, task.names)
    return spec_from_file_location(name, location.file, loader=loader, submodule_search_locations=folders)


def _make_alias(task: _Imported, name: str) -> ModuleSpec:
    unique = next(key for key, location in task.modules.items() if location.file == task.code.script)
    return ModuleSpec(name, _AliasLoader(unique, str(task.code.script)))


def _explain_missing(name: str) -> ModuleSpec | None:
    """Handle a top-level module that is not on ``sys.path`` but may be in the folder of the calling task."""
    callers = _find_callers()
    for task in callers.tasks[:1]:
        location = locate(task.code.folders[0], name)
        if location is None or locate_on_path(name):
            return None
        if location.file is not None and location.file == task.code.script:
            return _make_alias(task, name)
        if location.file in task.code.files or (location.file is None and callers.direct):
            return _make_spec(task, name, location)
        if location.file is not None and not callers.probing:
            raise ModuleNotFoundError(_describe_uncovered(task, name, location.file), name=name)
    return None


def _check_uncovered(name: str, spec: ModuleSpec, callers: _Callers) -> None:
    """Refuse or report the import of a module that no digest covers, if it is local to a task."""
    file = Path(spec.origin or "")
    root = os.path.realpath(file.parents[min(name.count(".") + (file.stem == "__init__"), len(file.parents) - 1)])
    top = name.partition(".")[0]
    # Without the hook, these packages could not be imported at all, so nobody but their task can be the importer.
    owners = [task for task in _TASKS.values() if top in task.modules and root not in task.search_path]
    for task in [*owners, *callers.tasks][:1]:
        added = root not in task.search_path and root in map(os.path.realpath, sys.path)
        local = owners or root in map(os.path.realpath, task.code.folders) or (added and callers.direct)
        if not local or callers.probing:
            return
        _report(
            _describe_uncovered(task, name, file), refuse=task.strict or root not in map(os.path.realpath, sys.path)
        )


@cache
def _watch_files_run_by_path() -> None:
    """Check files that bypass the import hook. An audit hook cannot be removed, so it is added only when needed."""
    sys.addaudithook(_check_file_run_by_path)


def _check_file_run_by_path(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "exec" or not isinstance(code := arguments[0], CodeType) or not (frame := sys._getframe().f_back):
        return
    if frame.f_globals.get("__name__") not in ("runpy", "importlib._bootstrap"):
        return
    file, callers = Path(os.path.realpath(code.co_filename)), _find_callers()
    if not callers.direct or callers.importing or is_library(file):
        return
    task = callers.tasks[0]
    if str(file) not in task.paths:
        _report(_describe_uncovered(task, file.name, file), refuse=task.strict)
        return
    content = task.code.files[task.paths[str(file)]].content
    if content is not None and code != compile(content, code.co_filename, "exec", dont_inherit=True):
        raise ImportError(
            f"{file}, or its bytecode in __pycache__, differs from the code that the task's digest covers"
        )


def _report(problem: str, *, refuse: bool) -> None:
    if refuse:
        raise ImportError(problem)
    _log.warning("%s", problem)


def _describe_uncovered(task: _Imported, name: str, file: Path) -> str:
    folder = task.code.folders[0]
    problem = f"the task's code digest does not cover {file}, because no import statement of the task leads to it"
    if not file.is_relative_to(folder):
        return f"{problem}; move {name} into {folder}, or install it as a package"
    *parents, stem = (*file.relative_to(folder).parts[:-1], file.name.partition(".")[0])
    module = ".".join([*parents, stem]).removesuffix(".__init__")
    return f"{problem}; add 'import {module}' to the task's code ('if TYPE_CHECKING:' keeps it from running)"
