"""Find the expressions on which a value depends in the user's source. No task code runs here.

The analysis is approximate. It matches attributes by name, ignores control flow, and does not enter libraries.
"""

from __future__ import annotations

import ast
import linecache
import math
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

from .callers import CallSite
from .locate import is_library, locate, locate_on_path, locate_parts
from .scan import parse_source
from .snapshot import OWN_PACKAGE

Function = ast.FunctionDef | ast.Lambda
Comprehension = ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp
_Scope = Function | Comprehension | ast.ClassDef | ast.Module

_HOOKS = re.compile(r"__(call|getitems?|iter)__|forward|compute_loss|per_example|training_step|train_dataloader")


def get_name(node: ast.AST) -> str:
    """Return the last name in ``a``, ``a.b`` or ``a.b(...)``, or ""."""
    node = node.func if isinstance(node, ast.Call) else node
    return str(getattr(node, "id", getattr(node, "attr", "")))


def find_reachable(roots: Iterable[ast.AST], follow: Callable[[ast.AST], Iterable[ast.AST]]) -> list[ast.AST]:
    """Return the roots and every node that ``follow`` leads to."""
    found = list(dict.fromkeys(roots))
    seen = set(found)
    for node in found:
        for other in follow(node):
            if other not in seen:
                seen.add(other)
                found.append(other)
    return found


class Program:
    """The files of a call stack, and the local modules from which they take names.

    Attributes:
        stack: The running calls, innermost first.
    """

    def __init__(self, sites: Sequence[CallSite]) -> None:
        self.parents: dict[ast.AST, ast.AST] = {}
        self._modules: dict[Path, ast.Module] = {}
        self._bindings: dict[tuple[ast.AST | None, str], list[ast.AST]] = defaultdict(list)  # None for attributes
        self._uses: dict[str, list[ast.AST]] = defaultdict(list)
        self._find_module = cache(self._locate_module)
        self.stack: list[ast.AST] = []
        for site in sites:
            calls = (one for one in ast.walk(self._load(Path(site.file), site.source)) if isinstance(one, ast.Call))
            self.stack += (one for one in calls if (one.end_lineno, one.end_col_offset) == site.end)
        self.running = {outer for call in self.stack for outer in self.list_ancestors(call)}

    def list_ancestors(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes that contain ``node``, innermost first."""
        while node in self.parents:
            node = self.parents[node]
            yield node

    def get_path(self, node: ast.AST) -> Path:
        """Return the file of a node."""
        *_, root = self.list_ancestors(node)
        return next(path for path, module in self._modules.items() if module is root)

    def list_inputs(self, node: ast.AST) -> list[ast.AST]:
        """Return the nodes from which the value of ``node`` is computed directly."""
        match node:
            case ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                return self._list_assigned(node)
            case ast.Name():
                return self.resolve(node)
            case ast.Attribute(value=receiver):
                return [receiver, *self.resolve(node)]
            case ast.arg():
                return [value for value in self.list_arguments(node) if value]
            case ast.Call(func=callee):
                functions = self.find_functions(callee)
                has_parameters = functions and not any(one.args.vararg or one.args.kwarg for one in functions)
                return [callee] if has_parameters else [callee, *node.args, *node.keywords]
            case ast.Expr(value=ast.Call() as call):  # it changes its receiver
                return [call] if re.search("fit|train", get_name(call)) else [*call.args, *call.keywords]
            case ast.FunctionDef():
                return self._list_results(node)
            case ast.ClassDef(body=body):
                hooks = [one for one in body if isinstance(one, ast.FunctionDef) and _HOOKS.fullmatch(one.name)]
                parents = [one for one in ast.walk(node) if isinstance(one, ast.Call) and get_name(one) == "__init__"]
                return [*node.bases, *hooks, *(value for call in parents for value in (*call.args, *call.keywords))]
            case ast.Lambda(body=body):
                return [body]
            case ast.comprehension(ifs=conditions):  # the loop variable leads to the iterable
                return list(conditions)
            case ast.alias():
                return self._import(node)
            case ast.Module():
                return []
        return list(ast.iter_child_nodes(node))

    def resolve(self, use: ast.AST, *, later: bool = False) -> list[ast.AST]:
        """Return the nodes that bind a name or an attribute or change its value, with ``later`` also after ``use``."""
        name, around = get_name(use), list(self.list_ancestors(use))
        if isinstance(use, ast.Attribute):
            if modules := [one for one in self._find_definitions(use.value) if isinstance(one, ast.Module)]:
                return self._bindings[modules[0], name]
            found = self._bindings[None, name]
            owner = next((one for one in around if isinstance(one, ast.ClassDef)), None)
            own = [one for one in found if owner and owner in self.list_ancestors(one)]
            return own if own and get_name(use.value) == "self" else found
        scope = self._find_owner(use, name)
        found = self._bindings[scope, name]
        if not found:
            return [one for star in self._bindings[scope, "*"] for one in self._import(star, name)]
        if later or isinstance(scope, Comprehension):
            return found
        line = vars(use)["lineno"]
        if scope is not self._find_scope(use):  # a closure runs after its scope has created the task
            line = next((vars(call)["lineno"] for call in self.stack if self._find_scope(call) is scope), math.inf)
        elif not any(isinstance(one, ast.For | ast.While) for one in around):
            found = [one for one in found if vars(one)["lineno"] <= line]
        statements = (self.parents[one] if isinstance(one, ast.Name) else one for one in found)
        certain = (
            one for one in statements if isinstance(one, ast.Assign | ast.FunctionDef) and self.parents[one] is scope
        )
        start = max((one.lineno for one in certain if (one.end_lineno or 0) < line), default=0)
        return [one for one in found if vars(one)["lineno"] >= start]  # the last assignment replaces earlier ones

    def list_arguments(self, parameter: ast.arg) -> list[ast.AST | None]:
        """Return the values of a parameter. None stands for one that a library passes, such as a batch."""
        function = self.parents[self.parents[parameter]]
        if not isinstance(function, Function) or parameter.arg in ("self", "cls"):
            return []
        owner, signature = self.parents[function], function.args
        name = get_name(owner.targets[0]) if isinstance(owner, ast.Assign) else getattr(function, "name", "")
        if isinstance(owner, ast.ClassDef) and name == "__init__":
            name = owner.name
        names = [one.arg for one in (*signature.posonlyargs, *signature.args) if one.arg not in ("self", "cls")]
        defaults = dict(zip(reversed(names), reversed(signature.defaults), strict=False))
        defaults |= {
            one.arg: value for one, value in zip(signature.kwonlyargs, signature.kw_defaults, strict=True) if value
        }
        uses = [use for use in list(self._uses[name]) if function in self.find_functions(use)]
        uses = [use for use in uses if self.parents[use] in self.stack] or uses
        values: list[ast.AST | None] = [None] if not uses or _HOOKS.fullmatch(name) else []
        for use in uses:
            match self.parents[use]:
                case ast.Call(func=callee, args=given, keywords=keywords) if callee is use:
                    pass
                case ast.Call(args=[first, *given], keywords=keywords) as call if (
                    first is use and get_name(call) == "partial"
                ):
                    pass
                case _:
                    given, keywords = [], []
            passed: dict[str | None, ast.expr] = dict(zip(names, given, strict=False))
            passed |= {one.arg: one.value for one in keywords}
            if parameter is signature.vararg or parameter is signature.kwarg:
                values += [*given[len(names) :], *(one for one in keywords if one.arg not in names)]
            else:
                unpacked = next((one for one in given if isinstance(one, ast.Starred)), passed.get(None))
                values.append(passed.get(parameter.arg, unpacked))
        values = [value or defaults.get(parameter.arg) for value in values]
        is_setup = function in self.running or getattr(function, "name", "") == "__init__"
        return [value for value in values if value or not is_setup]

    def _list_assigned(self, target: ast.AST) -> list[ast.AST]:
        """Return what is assigned to a target. An element of a tuple gets the matching element, if that is visible."""
        parent = self.parents[target]
        match parent:
            case ast.Tuple(elts=elements) | ast.List(elts=elements):
                values = self._list_assigned(parent)
                if len(values) == 1 and isinstance(call := values[0], ast.Call):
                    results = [
                        one for function in self.find_functions(call.func) for one in self._list_results(function)
                    ]
                    if results and all(isinstance(one, ast.Tuple) for one in results):
                        values = results
                index, size = elements.index(target), len(elements)  # type: ignore[arg-type]
                return [
                    one.elts[index] if isinstance(one, ast.Tuple) and len(one.elts) == size else one for one in values
                ]
            case ast.For(iter=value) | ast.comprehension(iter=value) | ast.withitem(context_expr=value):
                return [value]
            case ast.AugAssign():
                return [parent]
            case ast.Starred():
                return self._list_assigned(parent)
        return [assigned] if (assigned := getattr(parent, "value", None)) else []

    def _list_results(self, function: Function) -> list[ast.AST]:
        if isinstance(function, ast.Lambda):
            return [function.body]
        exits = (one for one in ast.walk(function) if isinstance(one, ast.Return | ast.Yield | ast.YieldFrom))
        return [one.value for one in exits if one.value and self._find_scope(one) is function]

    def _find_definitions(self, node: ast.AST) -> list[ast.AST]:
        """Return the bindings of a name, through imports."""
        found = self.resolve(node) if isinstance(node, ast.Name | ast.Attribute) else []
        return find_reachable(found, lambda one: self._import(one) if isinstance(one, ast.alias) else ())

    def find_functions(self, callee: ast.AST) -> list[Function]:
        """Return the user's functions that a call of ``callee`` runs."""
        found = self._find_definitions(callee)
        for one in list(found):
            if isinstance(one, ast.ClassDef):
                found += self._bindings[one, "__init__"]
            elif isinstance(assignment := self.parents.get(one), ast.Assign):
                found.append(assignment.value)
        return [one for one in found if isinstance(one, Function)]

    def _import(self, alias: ast.AST, name: str = "") -> list[ast.AST]:
        """Return the local module that an import binds, or the bindings of the name that it takes from one."""
        statement, name = self.parents[alias], name or vars(alias)["name"]
        prefix, level = getattr(statement, "module", None), getattr(statement, "level", 0)
        find = partial(self._find_module, self.get_path(alias), level)
        if module := find(f"{prefix}.{name}" if prefix else name):
            return [module]
        module = find(prefix) if prefix else None
        return self._bindings[module, name] if module else []

    def _locate_module(self, importer: Path, level: int, name: str) -> ast.Module | None:
        top = name.partition(".")[0]
        folders = importer.parents[level - 1 : level] if level else importer.parents[:3]
        found = next(filter(None, (locate(folder, top) for folder in folders)), None) or locate_on_path(top)
        location = locate_parts(found, name).get(name) if found and top != OWN_PACKAGE else None
        file = location.file if location else None
        if file is None or file.suffix != ".py" or (is_library(file) and not level and top not in importer.parts):
            return None
        linecache.checkcache(str(file))
        return self._load(file, "".join(linecache.getlines(str(file))))

    def _load(self, path: Path, source: str) -> ast.Module:
        if path in self._modules:
            return self._modules[path]
        module = ast.Module([], [])
        with suppress(SyntaxError, ValueError, RecursionError):  # such as a notebook's cell with a magic command
            module = parse_source(source.encode())
        self._modules[path] = module
        nodes = list(ast.walk(module))
        self.parents |= {child: node for node in nodes for child in ast.iter_child_nodes(node)}
        for node in nodes:
            match node:
                case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load()):
                    self._uses[get_name(node)].append(node)
                case ast.Name(id=name) | ast.arg(arg=name) | ast.FunctionDef(name=name) | ast.ClassDef(name=name):
                    self._bind(node, name, module)
                case ast.alias(name=name, asname=other):
                    self._bind(node, other or name, module)
        for node in nodes:
            match node:
                case ast.Expr(
                    value=ast.Call(func=ast.Attribute(attr="register_buffer"), args=[ast.Constant(value=key), *_])
                ):
                    self._bindings[None, str(key)].append(node)
                case ast.Expr(value=ast.Call(func=ast.Attribute(value=target))):
                    self._note_change(node, target)
                case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                    self._note_change(node, node)
        return module

    def _bind(self, node: ast.AST, name: str, module: ast.Module) -> None:
        scope = self._find_scope(node)
        body = scope.body if isinstance(scope, ast.FunctionDef) else ()
        is_global = any(isinstance(one, ast.Global) and name in one.names for one in body)
        self._bindings[module if is_global else scope, name].append(node)
        if isinstance(scope, ast.ClassDef):
            self._bindings[None, name].append(node)

    def _note_change(self, change: ast.AST, target: ast.AST) -> None:
        """Record that ``change`` writes to the variable, or the attribute of ``self``, in which ``target`` lies."""
        while isinstance(target, ast.Attribute | ast.Subscript):
            if isinstance(target, ast.Attribute) and (target is change or get_name(target.value) == "self"):
                self._bindings[None, target.attr].append(change)
            target = target.value
        if isinstance(target, ast.Name) and target.id != "self":
            found = self._bindings[self._find_owner(target, target.id), target.id]
            if not any(isinstance(one, ast.alias) for one in found):  # np.save(...) does not change np
                found.append(change)

    def _find_scope(self, node: ast.AST) -> ast.AST:
        return next(one for one in self.list_ancestors(node) if isinstance(one, _Scope))

    def _find_owner(self, use: ast.AST, name: str) -> ast.AST:
        """Return the innermost scope that binds a name, or else the module."""
        scopes = [one for one in self.list_ancestors(use) if isinstance(one, _Scope)]
        visible = (one for one in scopes if one is scopes[0] or not isinstance(one, ast.ClassDef))
        return next((one for one in visible if self._bindings[one, name]), scopes[-1])
