"""List what a Python file may import, by parsing it without running it."""

from __future__ import annotations

import ast
import gc
import os
import threading
import warnings
from collections import defaultdict
from dataclasses import dataclass, field
from functools import lru_cache
from importlib.util import resolve_name
from pathlib import Path

_IMPORT_FUNCTIONS = frozenset({"import_module", "__import__"})
_FILE_FUNCTIONS = frozenset({"spec_from_file_location", "SourceFileLoader", "run_path", "exec"})
_PATH_METHODS = {"sys.path.insert": 1, "sys.path.append": 0, "site.addsitedir": 0}  # position of the folder argument
_UNKNOWN = "\0"  # stands for the part of a string that is known only at run time
_PARSE_LOCK = threading.Lock()


@dataclass(slots=True)
class Imports:
    """The possible imports of one file, including those in functions and in branches that never run.

    Attributes:
        modules: Absolute module names. ``from a import b`` gives ``a`` and ``a.b``.
        prefixes: The constant beginnings of computed module names; "" if nothing is known about a name.
        folders: Folders that the file adds to ``sys.path``.
        files: Python files that it runs by a constant path.
        runs_files: Whether it runs any file by path.
    """

    modules: set[str] = field(default_factory=set)
    prefixes: set[str] = field(default_factory=set)
    folders: set[str] = field(default_factory=set)
    files: set[str] = field(default_factory=set)
    runs_files: bool = False


@lru_cache(maxsize=4096)
def scan_imports(source: bytes, path: Path, module: str) -> Imports:
    """Return the imports of ``module``, whose file is ``path``. A file with invalid syntax has none."""
    try:
        tree = parse_source(source)
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return Imports()
    return _Scanner(tree, path, module).scan()


def parse_source(source: bytes) -> ast.Module:
    """Parse without garbage collection, during which another parse would raise SystemError in Python 3.11."""
    with _PARSE_LOCK, warnings.catch_warnings(action="ignore"):
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return ast.parse(source)
        finally:
            if was_enabled:
                gc.enable()


class _Scanner:
    def __init__(self, tree: ast.Module, path: Path, module: str) -> None:
        self._nodes = list(ast.walk(tree))
        self._is_package = path.stem == "__init__"
        self._package = module if self._is_package else module.rpartition(".")[0]
        self._constants = {"__file__": str(path), "__name__": module, "__package__": self._package}
        self._aliases: dict[str, str] = {}
        self._found = Imports()
        bindings: dict[str, int] = defaultdict(int)
        values: dict[str, ast.expr] = {}
        for node in self._nodes:
            match node:
                case ast.Name(id=name, ctx=ast.Store()) | ast.arg(arg=name):
                    bindings[name] += 1
                case ast.Assign(targets=[ast.Name(id=name)], value=value):
                    values[name] = value
                case ast.Import(names=names):
                    self._aliases |= {each.asname: each.name for each in names if each.asname}
                case ast.ImportFrom(module=parent, names=names):
                    self._aliases |= {each.asname or each.name: f"{parent}.{each.name}" for each in names}
        self._values = {name: value for name, value in values.items() if bindings[name] == 1}

    def scan(self) -> Imports:
        called = {node.func for node in self._nodes if isinstance(node, ast.Call)}
        for node in self._nodes:
            match node:
                case ast.Import(names=names):
                    self._found.modules.update(each.name for each in names)
                case ast.ImportFrom(module=module, names=names, level=level):
                    parent = "." * level + (module or "")
                    self._add(parent, self._package)
                    for each in names:
                        self._add(f"{parent}.{each.name}" if module else parent + each.name, self._package)
                case ast.Assign(targets=[ast.Name(id="__all__")], value=value) if self._is_package:
                    for item in value.elts if isinstance(value, ast.List | ast.Tuple) else [value]:
                        self._add(f".{self._evaluate(item)}", self._package)
                case ast.Call():
                    self._scan_call(node)
                case ast.Name() | ast.Attribute() if node not in called:
                    if self._qualify(node).rpartition(".")[2] in _IMPORT_FUNCTIONS:  # as in map(import_module, names)
                        self._found.prefixes.add("")
        return self._found

    def _scan_call(self, call: ast.Call) -> None:
        function = self._qualify(call.func)
        short = function.rpartition(".")[2]
        arguments = dict(zip(("name", "package"), call.args, strict=False)) | {k.arg: k.value for k in call.keywords}
        if short in _IMPORT_FUNCTIONS:
            name = self._evaluate(arguments.get("name"))
            package = self._evaluate(arguments.get("package"))
            self._add(name, self._package if _UNKNOWN in package else package)
            if short == "__import__" and (len(call.args) > 3 or "fromlist" in arguments):
                self._add(f"{name}.{_UNKNOWN}", self._package)
        elif function in _PATH_METHODS and len(call.args) > _PATH_METHODS[function]:
            if _UNKNOWN not in (folder := self._evaluate(call.args[_PATH_METHODS[function]])):
                self._found.folders.add(folder)
        elif short in _FILE_FUNCTIONS:
            self._found.runs_files |= short != "exec"
            paths = (self._evaluate(node) for node in ast.walk(call))
            self._found.files.update(path for path in paths if path.endswith(".py") and _UNKNOWN not in path)

    def _add(self, name: str, package: str) -> None:
        try:
            known, computed, _ = resolve_name(name, package).partition(_UNKNOWN)
        except ImportError:  # a relative import that leaves its package also fails at run time
            return
        (self._found.prefixes if computed else self._found.modules).add(known)

    def _qualify(self, node: ast.AST) -> str:
        """Return the dotted name of an expression such as ``osp.join``, with import aliases expanded."""
        parts: list[str] = []
        while isinstance(node, ast.Attribute):
            parts.insert(0, node.attr)
            node = node.value
        return ".".join([self._aliases.get(node.id, node.id) if isinstance(node, ast.Name) else "", *parts])

    def _evaluate(self, node: ast.AST | None, depth: int = 0) -> str:
        """Return the value of a string or path expression, with ``_UNKNOWN`` for the parts that are not constant."""

        def value(inner: ast.AST) -> str:
            return self._evaluate(inner, depth + 1) if depth < 16 else _UNKNOWN

        def parent(inner: ast.AST, levels: int = 1) -> str:
            path = value(inner)
            return _UNKNOWN if _UNKNOWN in path else os.path.normpath(Path(path, *[".."] * levels))

        match node:
            case ast.Constant(value=str(text)):
                return text
            case ast.Name(id=name):
                return value(self._values[name]) if name in self._values else self._constants.get(name, _UNKNOWN)
            case ast.JoinedStr(values=parts):
                return "".join(map(value, parts))
            case ast.FormattedValue(value=inner, conversion=-1, format_spec=None):
                return value(inner)
            case ast.BinOp(left=left, op=ast.Add(), right=right):
                return value(left) + value(right)
            case ast.BinOp(left=left, op=ast.Div(), right=right):
                return str(Path(value(left), value(right)))
            case ast.BinOp(left=left, op=ast.Mod()):
                return value(left).partition("%")[0] + _UNKNOWN
            case ast.Attribute(value=inner, attr="parent"):
                return parent(inner)
            case ast.Subscript(value=ast.Attribute(value=inner, attr="parents"), slice=ast.Constant(value=int(index))):
                return parent(inner, min(index, 64) + 1)
            case ast.Call(func=ast.Attribute(value=inner, attr="format")):
                return value(inner).partition("{")[0] + _UNKNOWN
            case ast.Call(func=ast.Attribute(value=inner, attr="resolve" | "absolute" | "as_posix"), args=[]):
                return value(inner)
            case ast.Call(func=ast.Attribute(value=inner, attr="with_name"), args=[sibling]):
                return str(Path(parent(inner), value(sibling)))
            case ast.Call(func=function, args=[first, *rest]):
                match self._qualify(function):
                    case "os.path.dirname":
                        return parent(first)
                    case "str" | "os.fspath" | "os.path.abspath" | "os.path.realpath" | "os.path.normpath":
                        return value(first)
                    case "os.path.join" | "pathlib.Path":
                        return str(Path(value(first), *map(value, rest)))
        return _UNKNOWN
