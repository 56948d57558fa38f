"""Read the class weights that are written in a task's source, without running it.

The reading follows names, so it may find too many values or too few. Neither lets a record into the result, which
depends only on the source and the plan.
"""

from __future__ import annotations

import ast
import operator
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice, product
from typing import Any

import numpy as np
from numpy.typing import NDArray

_ARGUMENTS = {  # the keyword and the position of each loss's class weights
    **dict.fromkeys(["cross_entropy", "nll_loss"], ("weight", 2)),
    **dict.fromkeys(["CrossEntropyLoss", "NLLLoss", "ClassificationLoss"], ("weight", 0)),
    "binary_cross_entropy_with_logits": ("pos_weight", 6),
    "BCEWithLogitsLoss": ("pos_weight", 4),
    "BinaryLoss": ("pos_weight", 0),
}
_CONVERSIONS = {"tensor", "as_tensor", "Tensor", "FloatTensor", "new_tensor", "from_numpy", "array", "asarray"}
_COPIES = {"to", "type_as", "float", "double", "half", "cuda", "cpu", "clone", "detach", "view", "reshape"}
_FUNCTIONS: dict[Any, Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.Pow: np.float_power,
    **{name: getattr(np, name) for name in ("sum", "mean", "min", "max", "sqrt", "log")},
    "len": len,
    "get": dict.get,
    "values": lambda counts: list(counts.values()),
}
_COUNTING = re.compile(r"(bin|value_)?counts?|count_nonzero|Counter|unique|histc|compute_class_weight|sum|mean")
_LENGTHS = ("len", "size", "shape", "numel")
_UNKNOWN = object()
_MAX_VALUES = 64
_MAX_STEPS = 10_000


@dataclass(frozen=True, slots=True)
class WrittenWeights:
    """The class weights that the source passes to loss functions.

    Attributes:
        values: The weights that follow from numbers in the source and the plan, flattened.
        has_others: Some weights have another origin.
        counts: Some weights appear to be counted. This is a guess.
    """

    values: Sequence[NDArray[np.float64]]
    has_others: bool
    counts: bool


def read_written_weights(sources: Iterable[bytes], parameters: Mapping[str, Any]) -> WrittenWeights:
    """Evaluate the class weights in the sources, given the plan's ``[training.parameters]``."""
    names = _read_names(tuple(sources))
    written = _Evaluator(names, parameters).read()
    if written.has_others:  # the server must not choose numbers with which counted weights are compared
        return _Evaluator(names, {}).read()
    return written


@lru_cache(maxsize=2)
def _read_names(sources: tuple[bytes, ...]) -> _Names:
    return _Names(sources)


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
            return bound.get(ast.Attribute) or [one for values in bound.values() for one in values]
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
            case ast.AugAssign(target) | ast.For(target) | ast.comprehension(target):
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
                self._bind(container, ast.Expr(value), scope)  # an unknown value that depends on this one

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


class _Evaluator:
    """Lists the values that an expression may have."""

    def __init__(self, names: _Names, parameters: Mapping[str, Any]) -> None:
        self._names = names
        self._parameters = dict(parameters)
        self._active: list[ast.AST] = []
        self._steps = 0
        self._counts = False

    def read(self) -> WrittenWeights:
        found = []
        for node in self._names.weights:
            self._steps = 0
            found += [_call(_to_array, one) for one in self._evaluate(node) if one is not None]
        values = [one for one in found if one is not _UNKNOWN]
        return WrittenWeights(values, len(values) < len(found), self._counts)

    def _evaluate(self, *alternatives: ast.AST) -> list[Any]:
        self._steps += 1
        if self._steps > _MAX_STEPS or len(self._active) > _MAX_VALUES:
            return [_UNKNOWN]
        values = []
        for node in alternatives:
            if node not in self._active:  # as in ``weights = weights / 2``
                self._active.append(node)
                values += self._compute(node)
                self._active.pop()
        return values or [_UNKNOWN]

    def _compute(self, node: ast.AST) -> list[Any]:
        match node:
            case ast.Constant(value):
                return [value]
            case ast.Attribute(value, "shape" | "size" as name):
                self._counts |= self._appears_to_count(name, [value])
            case ast.Name() | ast.Attribute():
                return self._evaluate(*self._names.look_up(node) or ast.iter_child_nodes(node))
            case ast.List(items) | ast.Tuple(items):
                return self._apply(lambda *values: list(values), *items)
            case ast.Dict(keys, items) if all(keys):
                names = [getattr(key, "value", None) for key in keys]
                return self._apply(lambda *values: dict(zip(names, values, strict=True)), *items)
            case ast.Subscript(container, index):
                return self._apply(operator.getitem, container, index)
            case ast.IfExp(_, first, second):
                return self._evaluate(first, second)
            case ast.AugAssign(_, ast.Add(), ast.Constant(1)):
                self._counts = True
            case ast.BinOp(left, op, right) | ast.AugAssign(left, op, right) if type(op) in _FUNCTIONS:
                return self._apply(_FUNCTIONS[type(op)], left, right)
            case ast.For(_, items) | ast.comprehension(_, items):
                return self._apply(lambda _: _UNKNOWN, items)
            case ast.Call():
                return self._compute_call(node)
        return self._apply(lambda *_: _UNKNOWN, *ast.iter_child_nodes(node))

    def _compute_call(self, node: ast.Call) -> list[Any]:
        name = _name(node.func)
        operands = list(node.args)
        if isinstance(node.func, ast.Attribute) and _name(node.func.value) not in ("torch", "np", "numpy", "math"):
            operands.insert(0, node.func.value)
        if name == "current_parameters":
            return [self._parameters]
        if name == "ones":
            return [1.0]
        if name == "full":
            return self._evaluate(*node.args[1:2])
        if name in _CONVERSIONS:
            return self._apply(_to_array, *node.args[:1])
        if name in _COPIES:
            return self._evaluate(*operands[:1])
        if returned := self._names.look_up(node):
            return self._evaluate(*returned)
        values = self._apply(_FUNCTIONS.get(name, lambda *_: _UNKNOWN), *operands)
        if (_COUNTING.fullmatch(name) or name in _LENGTHS) and any(one is _UNKNOWN for one in values):
            self._counts |= self._appears_to_count(name, operands)
        return values

    def _appears_to_count(self, name: str, operands: Sequence[ast.AST]) -> bool:
        """Return False for a length outside a quotient, and for a normalisation such as ``w / w.sum()``."""
        formulas = [node for node in self._active if isinstance(node, ast.BinOp | ast.AugAssign)]
        if name in _LENGTHS and not any(isinstance(formula.op, ast.Div) for formula in formulas):
            return False
        terms = set()
        for formula in formulas:
            terms |= {_name(term) for term in ast.iter_child_nodes(formula)}
            formulas += [term for term in ast.iter_child_nodes(formula) if isinstance(term, ast.BinOp)]
        return not any(_name(operand) in terms - {""} for operand in operands)

    def _apply(self, function: Callable[..., Any], *operands: ast.AST) -> list[Any]:
        choices = product(*map(self._evaluate, operands))
        values = [_call(function, *choice) for choice in islice(choices, _MAX_VALUES)]
        return values + [_UNKNOWN for _ in islice(choices, 1)]


def _call(function: Callable[..., Any], *operands: Any) -> Any:
    with suppress(Exception), np.errstate(all="ignore"):  # an operand is unknown, or of the wrong type
        return function(*operands)
    return _UNKNOWN


def _to_array(value: Any) -> NDArray[np.float64]:
    return np.array(value, np.float64).ravel()


def _name(node: object) -> str:
    return str(getattr(node, "id", None) or getattr(node, "attr", None) or getattr(node, "name", ""))
