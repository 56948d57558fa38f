"""Expressions that derive a column or filter rows, such as ``weight / (height / 100) ** 2``.

They have Python's syntax, but are never executed: this module interprets the few kinds of node that it knows. A row's
result depends on that row alone, which the sensitivity of a query relies on. A condition is 1, 0 or missing, as in SQL.

Shape suffixes: R rows.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Mapping, Sequence
from functools import reduce
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError
from ...privacy.analytics.profile import find_categories

Floats = npt.NDArray[np.float64]


class Source(Protocol):
    """The part of ``Table`` that an expression reads. That class depends on this module through its options."""

    @property
    def kinds(self) -> Mapping[str, str]: ...
    def __len__(self) -> int: ...
    def values(self, name: str) -> npt.NDArray[Any]: ...
    def numbers(self, name: str) -> Floats: ...
    def find_present(self, name: str) -> npt.NDArray[np.bool_]: ...
    def select_columns(self, names: Sequence[str]) -> Source: ...


Formula = Callable[[Source], Floats]

MAX_LENGTH = 300  # characters; this also bounds the depth of recursion
_OPERATORS: dict[type[ast.AST], Callable[..., Any]] = {
    ast.Add: np.add,
    ast.Sub: np.subtract,
    ast.Mult: np.multiply,
    ast.Div: np.divide,
    ast.Pow: np.power,
    ast.USub: np.negative,
    ast.Not: np.logical_not,
    ast.Eq: np.equal,
    ast.NotEq: np.not_equal,
    ast.Lt: np.less,
    ast.LtE: np.less_equal,
    ast.Gt: np.greater,
    ast.GtE: np.greater_equal,
}
_FUNCTIONS: dict[tuple[str, int], Callable[..., Any]] = {  # by name and number of arguments
    ("abs", 1): np.abs,
    ("exp", 1): np.exp,
    ("floor", 1): np.floor,
    ("log", 1): np.log,
    ("sqrt", 1): np.sqrt,
    ("min", 2): np.minimum,
    ("max", 2): np.maximum,
}


class Expression:
    """A parsed expression. The constructor raises ``ValueError`` if the text is invalid.

    Attributes:
        columns: The names of the columns that it reads.
    """

    def __init__(self, text: str) -> None:
        if len(text) > MAX_LENGTH:
            raise ValueError(f"an expression has {len(text)} characters, expected at most {MAX_LENGTH}")
        self.columns: list[str] = []
        try:
            self._formula = self._compile(ast.parse(text.strip(), mode="eval").body)
        except (SyntaxError, RecursionError):
            raise ValueError(f"{text!r} is not an expression such as \"age >= 18 and ward == 'ICU'\"") from None
        if not self.columns:
            raise ValueError(f"{text!r} uses no column; write column names without quotation marks")

    def evaluate(self, table: Source) -> Floats:
        """Return each row's value, or NaN. Raise ``ConfigError`` if a column has the wrong type."""
        with np.errstate(all="ignore"):
            return self._formula(table)

    def _compile(self, node: ast.expr) -> Formula:
        match node:
            case ast.Name(name):
                self.columns.append(name)
                return lambda table: table.numbers(name)
            case ast.Constant(int() | float() as number) if abs(number) < 1e300:
                return lambda table: np.full(len(table), float(number))
            case ast.Compare(ast.Name(name), [ast.Eq() | ast.NotEq() as sign], [ast.Constant(str()) as item]):
                return self._compile_membership(name, [item], negate=isinstance(sign, ast.NotEq))
            case ast.Compare(ast.Name(name), [ast.In() | ast.NotIn() as sign], [ast.Tuple(items) | ast.List(items)]):
                return self._compile_membership(name, items, negate=isinstance(sign, ast.NotIn))
            case ast.Compare(left, signs, others) if all(type(sign) in _OPERATORS for sign in signs):
                steps = zip(signs, (left, *others), others, strict=False)
                return _join([self._compile_call(_OPERATORS[type(sign)], a, b) for sign, a, b in steps], decisive=False)
            case ast.BoolOp(operator, operands):
                return _join([*map(self._compile, operands)], decisive=isinstance(operator, ast.Or))
            case ast.BinOp(left, operator, right) if type(operator) in _OPERATORS:
                return self._compile_call(_OPERATORS[type(operator)], left, right)
            case ast.UnaryOp(operator, operand) if type(operator) in _OPERATORS:
                return self._compile_call(_OPERATORS[type(operator)], operand)
            case ast.IfExp(test, body, orelse):
                condition, then, otherwise = map(self._compile, (test, body, orelse))
                return lambda table: _choose(condition(table), then(table), otherwise(table))
            case ast.Call(ast.Name("missing"), [ast.Name(name)], []):
                self.columns.append(name)
                return lambda table: np.where(table.find_present(name), 0.0, 1.0)
            case ast.Call(ast.Name("days"), [ast.Name(start), ast.Name(end)], []):
                self.columns += [start, end]
                return lambda table: (_read_dates(table, end) - _read_dates(table, start)) / np.timedelta64(1, "D")
            case ast.Call(ast.Name(name), arguments, []) if (name, len(arguments)) in _FUNCTIONS:
                return self._compile_call(_FUNCTIONS[name, len(arguments)], *arguments)
        raise ValueError(f"{ast.unparse(node)!r} is not supported in an expression; see docs/guides/tables.md")

    def _compile_call(self, function: Callable[..., Any], *operands: ast.expr) -> Formula:
        formulas = [*map(self._compile, operands)]

        def call(table: Source) -> Floats:
            inputs = [formula(table) for formula in formulas]
            result_R = np.asarray(function(*inputs), np.float64)
            return np.where(np.isfinite([result_R, *inputs]).all(axis=0), result_R, np.nan)

        return call

    def _compile_membership(self, name: str, items: list[ast.expr], *, negate: bool) -> Formula:
        values = [str(item.value) if isinstance(item, ast.Constant) else ast.unparse(item) for item in items]
        if any(isinstance(node, ast.Name) for item in items for node in ast.walk(item)):
            raise ValueError(f"the values that {name} is compared with need quotation marks")
        self.columns.append(name)
        return lambda table: np.where(
            table.find_present(name), (find_categories(table.values(name), values) >= 0) != negate, np.nan
        )


def _join(conditions: list[Formula], *, decisive: bool) -> Formula:
    """Return "or" if one true condition is decisive, and "and" if a false one is."""

    def join(first_R: Floats, second_R: Floats) -> Floats:
        both = np.stack([first_R, second_R])
        is_decided_R = (~np.isnan(both) & ((both != 0) == decisive)).any(axis=0)
        return np.where(is_decided_R, decisive, np.where(np.isnan(both).any(axis=0), np.nan, not decisive))

    return lambda table: reduce(join, (condition(table) for condition in conditions))


def _choose(condition_R: Floats, then_R: Floats, otherwise_R: Floats) -> Floats:
    return np.where(np.isnan(condition_R), np.nan, np.where(condition_R != 0, then_R, otherwise_R))


def _read_dates(table: Source, name: str) -> npt.NDArray[np.datetime64]:
    if not table.find_present(name).any():
        return np.full(len(table), np.datetime64("NaT", "D"))
    if table.select_columns([name]).kinds[name] != "date":
        raise ConfigError(f"column {name!r} does not hold dates", hint=f"add --type {name}:date and --date-format")
    return np.array([cell and cell[:10] for cell in table.values(name)], "datetime64[D]")
