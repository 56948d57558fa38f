"""Look for class weights that a task's source counts from its data, without running it.

The reading follows names, so it proves nothing about the weights in which it finds no count.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np

_ARGUMENTS = {  # the keyword and the position of each loss's class weights
    **dict.fromkeys(["cross_entropy", "nll_loss"], ("weight", 2)),
    **dict.fromkeys(["CrossEntropyLoss", "NLLLoss", "ClassificationLoss"], ("weight", 0)),
    "binary_cross_entropy_with_logits": ("pos_weight", 6),
    "BCEWithLogitsLoss": ("pos_weight", 4),
    "BinaryLoss": ("pos_weight", 0),
}
_COPIES = {"tensor", "as_tensor", "Tensor", "FloatTensor", "from_numpy", "array", "asarray", "list", "values", "to"}
_COPIES |= {"type_as", "float", "double", "half", "cuda", "cpu", "clone", "detach", "view", "reshape"}
_OPERATORS: dict[type, np.ufunc] = {
    ast.Add: np.add,
    ast.Sub: np.subtract,
    ast.Mult: np.multiply,
    ast.Div: np.divide,
    ast.Pow: np.power,
}
_COUNTS = re.compile(r"(bin|value_)?counts?|count_nonzero|Counter|hist(c|ogram)|compute_class_weight")
_REDUCTIONS: dict[str, Any] = {
    "sum": np.sum,
    "mean": np.mean,
    **dict.fromkeys(["len", "size", "shape", "numel"], np.size),
}
# Lists of the classes, whose number is public.
_CLASSES = re.compile(r"(\w+_)?classes_?|((class|label|target)_?)?names|label2id|id2label|unique|set", re.IGNORECASE)
_UNKNOWN = [np.nan]
_MAX_NUMBERS = 4096
_MAX_DEPTH = 64
_MAX_STEPS = 10_000


@dataclass(frozen=True, slots=True)
class WrittenWeights:
    """The class weights that the source passes to loss functions.

    Attributes:
        values: The distinct numbers of each tensor of weights that follows from the source alone.
        has_others: Some weights have another origin than the source and the plan.
        counts: Some weights depend on a count, a sum or a mean of values that are not in the source.
        reads_plan: Some weights come from the plan's parameters.
    """

    values: Sequence[Sequence[float]]
    has_others: bool
    counts: bool
    reads_plan: bool


@lru_cache(maxsize=2)
def read_written_weights(sources: tuple[bytes, ...]) -> WrittenWeights:
    """Trace the class weights in the sources. The plan is left out, or the server could test guesses of a count."""
    names = _Names(sources)
    tracers = [_Tracer(names) for _ in names.weights]
    with np.errstate(all="ignore"):
        numbers = list(map(_Tracer.trace, tracers, names.weights))
    return WrittenWeights(
        values=[one for tracer in tracers for one in tracer.values],
        has_others=any(np.isnan(one).any() for one in numbers),
        counts=any(tracer.reduced - tracer.used for tracer in tracers),
        reads_plan=any("current_parameters()" in text for tracer in tracers for text in tracer.used),
    )


class _Names:
    """The expressions that each name may stand for, and those that are passed as class weights."""

    def __init__(self, sources: Iterable[bytes]) -> None:
        self._scopes: dict[ast.AST, tuple[Any, ...]] = {}  # from the innermost function to None, the globals
        self._bound: dict[str, dict[Any, list[ast.AST]]] = defaultdict(lambda: defaultdict(list))
        self._calls: dict[str, list[ast.Call]] = defaultdict(list)
        for source in sources:
            with suppress(SyntaxError, RecursionError):  # a notebook also keeps the cells that failed
                self._visit(ast.parse(source), (None,))
        for node in self._scopes:
            match node:
                case ast.FunctionDef() | ast.Lambda():
                    self._bind_arguments(node)
                case ast.alias(name, str() as alias) | ast.Assign([ast.Name(alias)], ast.Attribute(_, name)):
                    if alias != name:
                        self._calls[name] += self._calls[alias]
        self.weights = [one for name, place in _ARGUMENTS.items() for one in self._list_passed(name, *place)]
        for name, calls in self._calls.items():
            if name.endswith(("Loss", "__init__")) and name not in _ARGUMENTS:  # a library's loss, or a subclass
                keywords = (one for call in calls for one in call.keywords)
                self.weights += [one.value for one in keywords if one.arg in ("weight", "pos_weight")]

    def look_up(self, node: ast.Name | ast.Attribute | ast.Call) -> list[ast.AST]:
        """Return the expressions that a variable or an attribute may hold, or that a call may return."""
        if isinstance(node, ast.Call):
            return self._bound[_name(node.func)].get(ast.Return, [])
        bound = self._bound[_name(node)]
        if isinstance(node, ast.Attribute):
            outer = [scope for scope in bound if not isinstance(scope, ast.FunctionDef | ast.Lambda)]
            return bound.get(ast.Attribute) or [one for scope in outer for one in bound[scope]]
        return next((bound[scope] for scope in self._scopes.get(node, ()) if scope in bound), [])

    def _visit(self, node: ast.AST, scopes: tuple[Any, ...]) -> None:
        self._scopes[node] = scopes
        match node:
            case ast.FunctionDef() | ast.Lambda() | ast.ClassDef():
                scopes = (node, *scopes)
            case ast.Assign(targets, value):
                for target in targets:
                    self._bind(target, value, scopes[0])
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._bind(target, value, scopes[0])
            case ast.For(target, value) | ast.comprehension(target, value):
                self._bind(target, value, scopes[0])
            case ast.Call(ast.Attribute(target, "append" | "extend" | "copy_"), [value]):
                self._bind(target, ast.Expr(value), scopes[0])  # an unknown value that depends on this one
            case ast.AugAssign(target):
                self._bind(target, node, scopes[0])
            case ast.Return(ast.expr() as value):
                self._bound[_name(scopes[0])][ast.Return].append(value)
            case ast.Call(ast.Attribute(attr="register_buffer"), [ast.Constant(str() as name), value, *_]):
                self._bound[name][ast.Attribute].append(value)
            case ast.Call(func, [function, *args], keywords) if _name(func) == "partial":
                self._calls[_name(function)].append(ast.Call(function, args, keywords))
            case ast.Call(func):
                self._calls[_name(func)].append(node)
        for child in ast.iter_child_nodes(node):
            self._visit(child, scopes)

    def _bind(self, target: ast.AST, value: Any, scope: Any) -> None:
        match target:
            case ast.Name(name):
                self._bound[name][scope].append(value)
            case ast.Attribute(_, name):
                self._bound[name][ast.Attribute].append(value)
            case ast.Tuple(targets):
                for index, one in enumerate(targets):
                    self._bind(one, ast.Subscript(value, ast.Constant(index), ast.Load()), scope)
            case ast.Subscript(container):
                self._bind(container, value, scope)

    def _bind_arguments(self, function: ast.FunctionDef | ast.Lambda) -> None:
        name = _name(function)
        if name == "__init__":
            name = _name(self._scopes[function][0])
        arguments = [one for one in (*function.args.args, *function.args.kwonlyargs) if one.arg != "self"]
        for position, argument in enumerate(arguments):
            self._bound[argument.arg][function] += self._list_passed(name, argument.arg, position)
        defaults = [*function.args.defaults, *function.args.kw_defaults]
        for argument, default in zip(reversed(arguments), reversed(defaults), strict=False):
            if default is not None:
                self._bound[argument.arg][function].append(default)

    def _list_passed(self, function: str, keyword: str, position: int) -> list[ast.AST]:
        passed: list[ast.AST] = []
        for call in self._calls[function]:
            passed += [one.value for one in call.keywords if one.arg == keyword] or call.args[position : position + 1]
        return passed


class _Tracer:
    """Lists the numbers that can reach an expression, with NaN for those of unknown origin.

    Attributes:
        reduced: The unknown operands of counts, sums, means and lengths.
        used: The expressions that reach it whole. Dividing these by their own sum only normalises them.
    """

    def __init__(self, names: _Names) -> None:
        self.values: list[list[float]] = []
        self.reduced: set[str] = set()
        self.used: set[str] = set()
        self._names = names
        self._active: list[ast.AST] = []
        self._steps = 0

    def trace(self, *nodes: ast.AST, item: object = None) -> list[float]:
        """Trace several expressions, or only one ``item`` of those that are written as a tuple, list or dict."""
        self._steps += 1
        if self._steps > _MAX_STEPS or len(self._active) > _MAX_DEPTH:
            return _UNKNOWN
        numbers = []
        for node in nodes:
            if node not in self._active:  # as in ``weights = weights / 2``
                self._active.append(node)
                self.used.add(ast.unparse(node))
                found = self._follow(node, item)
                self._active.pop()
                if found and np.isfinite(found).all() and all(map(self._passes_on, self._active)):
                    self.values.append(sorted(set(found)))
                numbers += found
        return numbers if len(numbers) <= _MAX_NUMBERS else _UNKNOWN

    def _passes_on(self, node: ast.AST) -> bool:
        if isinstance(node, ast.Call):
            return _name(node.func) in _COPIES or bool(self._names.look_up(node))
        return isinstance(node, ast.Name | ast.Attribute | ast.IfExp)

    def _follow(self, node: ast.AST, item: object) -> list[float]:
        match node:
            case ast.Constant(None):
                return []
            case ast.Constant(value):
                return [float(value) if isinstance(value, int | float) else 1.0]
            case ast.Attribute(value, "shape" | "size" as name):
                return self._reduce(name, value)
            case ast.Name() | ast.Attribute() | ast.Call() if bound := self._names.look_up(node):
                return self.trace(*bound, item=item) if set(bound) - set(self._active) else _UNKNOWN
            case ast.List(items) | ast.Tuple(items):
                return self.trace(*[one for at, one in enumerate(items) if at == item] or items)
            case ast.Dict(keys, items):
                named = {getattr(key, "value", key): [one] for key, one in zip(keys, items, strict=True)}
                return self.trace(*named.get(item, items))
            case ast.Subscript(value, index):
                return self.trace(value, item=getattr(index, "value", None))
            case ast.Attribute(value) | ast.Starred(value) | ast.DictComp(_, value):
                return self.trace(value)
            case ast.ListComp(value, loops) | ast.GeneratorExp(value, loops):
                return self.trace(value) + list(filter(np.isnan, self.trace(*(loop.iter for loop in loops))))
            case ast.IfExp(test, first, second):
                before = len(self.reduced)
                self._trace_apart(test)
                return self.trace(first, second, item=item) if len(self.reduced) == before else _UNKNOWN
            case ast.AugAssign(_, ast.Add(), ast.Constant(1)):
                self.reduced.add("a count")
            case ast.BinOp(ast.Call(ast.Attribute(attr="get"), [ast.Name(), _]), ast.Add(), ast.Constant(1)):
                self.reduced.add("a count")
            case ast.BinOp(left, op, right) | ast.AugAssign(left, op, right) if type(op) in _OPERATORS:
                if isinstance(left, ast.List) or isinstance(right, ast.List):  # repetition or concatenation
                    return self.trace(left, right)
                return list(_OPERATORS[type(op)].outer(self.trace(left), self.trace(right)).flat)
            case ast.Call():
                return self._follow_call(node)
        self.trace(*ast.iter_child_nodes(node))
        return _UNKNOWN

    def _follow_call(self, node: ast.Call) -> list[float]:
        name = _name(node.func)
        keywords = {one.arg: one.value for one in node.keywords if one.arg not in ("device", "dtype")}
        operands = [*node.args, *keywords.values()]
        if name == "new_tensor":
            return self.trace(*operands)
        if isinstance(node.func, ast.Attribute) and _name(node.func.value) not in ("torch", "np", "numpy", "math"):
            operands.insert(0, node.func.value)
        if name in ("current_parameters", "ones", "zeros", "range"):
            return [1.0]
        if name in _REDUCTIONS and operands:
            return self._reduce(name, operands[0])
        if name in _COPIES:
            return self.trace(*operands[:1])
        numbers = self.trace(*operands)
        if name in ("sqrt", "log"):
            return list(getattr(np, name)(numbers))
        if name in ("full", "get", "min", "max"):
            return numbers
        if _COUNTS.fullmatch(name) or "return_counts" in keywords:
            self.reduced.add("a count")
        return _UNKNOWN

    def _reduce(self, name: str, operand: ast.AST) -> list[float]:
        numbers = self._trace_apart(operand)
        if numbers and not np.isnan(numbers).any():
            return [float(_REDUCTIONS[name](numbers))]
        text = ast.unparse(operand).removesuffix(".values()")
        is_in_quotient = any(isinstance(getattr(node, "op", None), ast.Div) for node in self._active)
        lists_classes = _CLASSES.fullmatch(_name(getattr(operand, "func", operand)))
        if name in ("sum", "mean") or (is_in_quotient and not lists_classes):
            self.reduced.add(text)
        return _UNKNOWN

    def _trace_apart(self, node: ast.AST) -> list[float]:
        """Trace an expression whose own values do not become weights."""
        used = self.used.copy()
        numbers = self.trace(node)
        self.used = used
        return numbers


def _name(node: object) -> str:
    return str(getattr(node, "id", None) or getattr(node, "attr", None) or getattr(node, "name", ""))
