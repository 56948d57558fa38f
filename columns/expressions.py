"""Expressions that derive a column or filter rows, such as ``weight / (height / 100) ** 2``.

They have Python's syntax, but are never executed: this module interprets the few kinds of node that it knows. A row's
result depends only on the rows of its person, which the sensitivity of a query relies on. A condition is 1, 0 or
missing, as in SQL. Expressions also arrive in queries, so their size is bounded and each node is evaluated once.

Shape suffixes: R rows, P people.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from functools import partial, reduce
from itertools import pairwise
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from ..errors import ConfigError
from .cells import find_categories, to_key

Floats = npt.NDArray[np.float64]
Match = Callable[[str, Sequence[str | float]], npt.NDArray[np.int64]]


class Source(Protocol):
    """The columns that an expression reads: a site's table, or the records of an analysis."""

    def __len__(self) -> int: ...
    def get_kind(self, name: str) -> str: ...
    def get_labels(self, name: str) -> Mapping[str, str]: ...
    def values(self, name: str) -> npt.NDArray[Any]: ...
    def numbers(self, name: str) -> Floats: ...
    def days(self, name: str) -> Floats: ...
    def instants(self, name: str) -> Floats: ...
    def find_present(self, name: str) -> npt.NDArray[np.bool_]: ...
    def index_people(self) -> npt.NDArray[np.integer[Any]] | None: ...


class Result(NamedTuple):
    """Each row's value, or NaN. A date is its number of days since 1970."""

    values_R: Floats
    is_date: bool = False


@dataclass(frozen=True, slots=True)
class _Scope:
    """The table that is read, the notes on it so far, and the values that a chained comparison needs again."""

    table: Source
    match: Match
    shared: dict[Formula, Result] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    reads_whole_days: bool = False


Formula = Callable[[_Scope], Result]

MAX_LENGTH = 300  # characters
MAX_DEPTH = 150  # nested operations
_EPOCH = date(1970, 1, 1)
_MILLISECONDS_PER_DAY = 86_400_000
_MAX_DAYS = 44_000  # 120 years
_ARITHMETIC: dict[type[ast.AST], Callable[..., Any]] = {
    ast.Add: np.add,
    ast.Sub: np.subtract,
    ast.Mult: np.multiply,
    ast.Div: np.divide,
    ast.Pow: np.power,
    ast.USub: np.negative,
    ast.Not: np.logical_not,
}
_COMPARISONS: dict[type[ast.AST], Callable[..., Any]] = {
    ast.Eq: np.equal,
    ast.NotEq: np.not_equal,
    ast.Lt: np.less,
    ast.LtE: np.less_equal,
    ast.Gt: np.greater,
    ast.GtE: np.greater_equal,
}
_FUNCTIONS: dict[str, Callable[..., Any]] = {
    "abs": np.abs,
    "exp": np.exp,
    "floor": np.floor,
    "log": np.log,
    "sqrt": np.sqrt,
}
_SELECTIONS: dict[str, Callable[[Floats, Floats], Floats]] = {
    "min": np.minimum,
    "max": np.maximum,
    "coalesce": lambda first_R, second_R: np.where(np.isnan(first_R), second_R, first_R),
}
_PER_PERSON = {"person_min": np.fmin, "person_max": np.fmax}
_SPELLINGS: dict[type[ast.AST], str] = {ast.BitXor: "** for a power", ast.BitAnd: "and", ast.BitOr: "or"}


class Expression:
    """A parsed expression. The constructor raises ``ValueError`` if the text is invalid.

    Attributes:
        columns: The names of the columns that it reads.
        literals: Each column and value that it tests for equality.
        has_dates: Whether it has a date or counts days.
    """

    def __init__(self, text: str) -> None:
        if len(text) > MAX_LENGTH:
            raise ValueError(f"an expression has {len(text)} characters, expected at most {MAX_LENGTH}")
        self.columns: list[str] = []
        self.literals: list[tuple[str, str | float]] = []
        self.has_dates = False
        self._shared: dict[ast.expr, Formula] = {}
        try:
            self._tree = ast.parse(text.strip(), mode="eval").body
            _check_depth(self._tree)
            self._formula = self._compile(self._tree)
        except (SyntaxError, RecursionError, MemoryError):  # the last is an overflow of the parser's stack
            raise ValueError(f"{text!r} is not an expression such as \"age >= 18 and ward == 'ICU'\"") from None
        if not self.columns:
            raise ValueError(f"{text!r} uses no column; write column names without quotation marks")

    @property
    def is_condition(self) -> bool:
        """Whether the result is 1, 0 or missing, whatever the columns hold."""
        match self._tree:
            case ast.Compare() | ast.BoolOp() | ast.UnaryOp(ast.Not()) | ast.Call(ast.Name("missing")):
                return True
        return False

    def evaluate(self, table: Source, match: Match | None = None) -> tuple[Result, list[str]]:
        """Return each row's value, and notes on likely mistakes, which stay at the site.

        Args:
            match: A faster way to compute ``find_categories`` for a column's name and some values.

        Raises:
            ConfigError: a column has the wrong type.
        """
        scope = _Scope(table, match or (lambda name, values: find_categories(table.values(name), values)))
        with np.errstate(all="ignore"):
            return self._formula(scope), scope.notes

    def list_units(self, find_unit: Callable[[str], str]) -> list[str]:
        """Return the unit of each value that can become the result, or "" where it is unknown."""
        return _list_units(self._tree, find_unit)

    def _compile(self, node: ast.expr) -> Formula:
        if node in self._shared:
            return self._shared[node]
        match node:
            case ast.Name(name):
                self.columns.append(name)
                return partial(_read_column, name)
            case ast.Constant(int() | float() as number) if abs(number) < 1e300:
                return lambda scope: Result(np.full(len(scope.table), float(number)))
            case ast.Constant(str() as text):
                day = _parse_date(text)
                self.has_dates = True
                return lambda scope: Result(np.full(len(scope.table), day), is_date=True)
            case ast.Compare(left, signs, others):
                for middle in others[:-1]:
                    if not isinstance(middle, ast.Constant | ast.Tuple | ast.List | ast.Set):
                        self._shared[middle] = partial(_share, self._compile(middle))
                pairs = zip(signs, pairwise([left, *others]), strict=True)
                steps = [self._compile_comparison(first, sign, second) for sign, (first, second) in pairs]
                return partial(_join, steps, False)
            case ast.BoolOp(operator, operands):
                if any(isinstance(operand, ast.Constant) for operand in operands):
                    raise ValueError(
                        f"{ast.unparse(node)!r} joins a value where a condition belongs; to compare a column with "
                        "several values, write stage in (1, 2)"
                    )
                return partial(_join, [*map(self._compile, operands)], isinstance(operator, ast.Or))
            case ast.BinOp(left, operator, right) if type(operator) in _ARITHMETIC:
                return partial(_calculate, _ARITHMETIC[type(operator)], [self._compile(left), self._compile(right)])
            case ast.BinOp(_, operator, _) if type(operator) in _SPELLINGS:
                raise ValueError(f"{ast.unparse(node)!r} is not a valid expression; write {_SPELLINGS[type(operator)]}")
            case ast.UnaryOp(operator, operand) if type(operator) in _ARITHMETIC:
                return partial(_calculate, _ARITHMETIC[type(operator)], [self._compile(operand)])
            case ast.IfExp(test, body, orelse):
                return partial(_choose, self._compile(test), [self._compile(body), self._compile(orelse)])
            case ast.Call(ast.Name(name), arguments, []) if formula := self._compile_call(name, arguments):
                return formula
        raise ValueError(f"{ast.unparse(node)!r} is not supported in an expression; see docs/extensions/tables.md")

    def _compile_call(self, name: str, arguments: list[ast.expr]) -> Formula | None:
        formulas = [*map(self._compile, arguments)]
        match name, arguments:
            case "missing", [ast.Name(column)]:
                return lambda scope: Result(np.where(scope.table.find_present(column), 0.0, 1.0))
            case "missing", [_]:
                return lambda scope: Result(np.where(np.isnan(formulas[0](scope).values_R), 1.0, 0.0))
            case "days", [_, _]:
                self.has_dates = True
                return partial(_count_days, [*map(ast.unparse, arguments)], formulas)
            case _, [_] if name in _FUNCTIONS:
                return partial(_calculate, _FUNCTIONS[name], formulas)
            case _, [_] if name in _PER_PERSON:
                return partial(_reduce_per_person, name, formulas[0])
            # With more arguments, a decimal comma in max(dose, 0,5) would go unnoticed.
            case ("min" | "max", [_, _]) | ("coalesce", [_, _, *_]):
                return partial(_select, _SELECTIONS[name], formulas)
        return None

    def _compile_comparison(self, left: ast.expr, sign: ast.cmpop, right: ast.expr) -> Formula:
        if isinstance(left, ast.Constant) and isinstance(sign, ast.Eq | ast.NotEq):
            left, right = right, left
        match left, sign, right:
            case ast.Name(name), ast.In() | ast.NotIn(), ast.Tuple(items) | ast.List(items) | ast.Set(items):
                return self._compile_membership(name, items, negate=isinstance(sign, ast.NotIn))
            case (ast.Name(name), ast.In() | ast.NotIn(), ast.Constant()) | (
                ast.Name(name),
                ast.Eq() | ast.NotEq(),
                ast.Constant(str()),
            ):
                return self._compile_membership(name, [right], negate=isinstance(sign, ast.NotEq | ast.NotIn))
        if type(sign) not in _COMPARISONS:
            shown = ast.unparse(ast.Compare(left, [sign], [right]))
            raise ValueError(f"{shown!r} is not supported in an expression; see docs/extensions/tables.md")
        sides = [self._compile(left), self._compile(right)]
        if any(isinstance(side, ast.Constant) and isinstance(side.value, str) for side in (left, right)):
            sides = [partial(_drop_time_of_day, side) for side in sides]
        compare = partial(_compare, _COMPARISONS[type(sign)], sides)
        match left, right:
            case (ast.Name(name), ast.Constant(value)) | (ast.Constant(value), ast.Name(name)):
                is_equality = isinstance(sign, ast.Eq | ast.NotEq)
                if is_equality:
                    self.literals.append((name, value if isinstance(value, float) else str(value)))

                def compare_with_constant(scope: _Scope) -> Result:
                    _refuse_codes(scope.table, name, [str(value)])
                    result = compare(scope)
                    if is_equality and not (result.values_R == isinstance(sign, ast.Eq)).any():
                        scope.notes.append(f"no row has {value!r} in {name}")
                    return result

                return compare_with_constant
        return compare

    def _compile_membership(self, name: str, items: list[ast.expr], *, negate: bool) -> Formula:
        given = [item.value if isinstance(item, ast.Constant) else ast.unparse(item) for item in items]
        values = [one if isinstance(one, float) else str(one) for one in given]
        if any(isinstance(node, ast.Name) for item in items for node in ast.walk(item)):
            raise ValueError(f"the values that {name} is compared with need quotation marks")
        self.columns.append(name)
        self.literals += [(name, value) for value in values]
        return partial(_find_members, name, values, negate)


def _check_depth(tree: ast.AST) -> None:
    level = [tree]
    for _ in range(MAX_DEPTH):
        level = [child for node in level for child in ast.iter_child_nodes(node)]
        if not level:
            return
    raise ValueError(f"an expression nests more than {MAX_DEPTH} operations; derive a column for a part of it")


def _share(formula: Formula, scope: _Scope) -> Result:
    """Evaluate the b of a < b < c once for both comparisons."""
    if formula in scope.shared:
        return scope.shared.pop(formula)
    scope.shared[formula] = formula(scope)
    return scope.shared[formula]


def _drop_time_of_day(formula: Formula, scope: _Scope) -> Result:
    values_R, is_date = formula(replace(scope, reads_whole_days=True))
    return Result(np.floor(values_R), is_date)


def _parse_date(text: str) -> float:
    try:
        return float((date.fromisoformat(text) - _EPOCH).days)
    except ValueError:
        raise ValueError(
            f"{text!r} is not a date such as '2024-12-31'; other text can only be compared with a column, by == or in"
        ) from None


def _refuse(hint: str) -> ConfigError:
    """Return an error whose message, which the server may see, shows nothing of the expression."""
    return ConfigError("an expression does not suit the table's columns", hint=hint)


def _refuse_codes(table: Source, name: str, values: Sequence[str | float]) -> None:
    """Refuse a value that may be meant as a stored code, because the column holds its labels instead."""
    for code, label in table.get_labels(name).items():
        if to_key(code) in map(to_key, values) and to_key(code) != to_key(label):
            raise _refuse(
                f"{name} is read as its labels, so {code} is ambiguous; write {label!r} for the code {code}, "
                f"or give each code a number with --replace '{name}:CODE=NUMBER'"
            )


def _read_column(name: str, scope: _Scope) -> Result:
    if scope.table.get_kind(name) != "date":
        return Result(scope.table.numbers(name))
    if scope.reads_whole_days:
        return Result(scope.table.days(name), is_date=True)
    return Result(scope.table.instants(name), is_date=True)


def _read_numbers(formula: Formula, scope: _Scope) -> Floats:
    values_R, is_date = formula(scope)
    if is_date:
        raise _refuse("a date is used as a number; compute a duration with days(start, end)")
    return values_R


def _read_alike(formulas: Sequence[Formula], scope: _Scope) -> tuple[list[Floats], bool]:
    """Return values that are all numbers or all dates, and whether they are dates. An empty column can be either."""
    results = [formula(scope) for formula in formulas]
    is_date = any(result.is_date for result in results)
    if is_date and any(not result.is_date and not np.isnan(result.values_R).all() for result in results):
        raise _refuse("it mixes dates and numbers; write a date as '2024-12-31', or add --type COLUMN:date")
    return [result.values_R for result in results], is_date


def _apply(function: Callable[..., Any], inputs: list[Floats]) -> Result:
    result_R = np.asarray(function(*inputs), np.float64)
    return Result(np.where(np.isfinite([result_R, *inputs]).all(axis=0), result_R, np.nan))


def _calculate(function: Callable[..., Any], formulas: list[Formula], scope: _Scope) -> Result:
    return _apply(function, [_read_numbers(formula, scope) for formula in formulas])


def _compare(function: Callable[..., Any], formulas: list[Formula], scope: _Scope) -> Result:
    inputs, is_date = _read_alike(formulas, scope)
    if is_date:
        inputs = _match_precision(inputs)
    return _apply(function, inputs)


def _match_precision(dates: list[Floats]) -> list[Floats]:
    """Drop the time of day in the rows where one of the dates has none."""
    lacks_time_R = np.any([days_R % 1 == 0 for days_R in dates], axis=0)
    return [np.where(lacks_time_R, np.floor(days_R), days_R) for days_R in dates]


def _select(function: Callable[[Floats, Floats], Floats], formulas: list[Formula], scope: _Scope) -> Result:
    inputs, is_date = _read_alike(formulas, scope)
    return Result(reduce(function, inputs), is_date)


def _choose(condition: Formula, branches: list[Formula], scope: _Scope) -> Result:
    condition_R = _read_numbers(condition, scope)
    (then_R, otherwise_R), is_date = _read_alike(branches, scope)
    return Result(np.where(np.isnan(condition_R), np.nan, np.where(condition_R != 0, then_R, otherwise_R)), is_date)


def _join(conditions: list[Formula], decisive: bool, scope: _Scope) -> Result:
    """Compute "or" if one true condition is decisive, and "and" if a false one is."""
    inputs = np.stack([_read_numbers(condition, scope) for condition in conditions])
    is_decided_R = (~np.isnan(inputs) & ((inputs != 0) == decisive)).any(axis=0)
    return Result(np.where(is_decided_R, decisive, np.where(np.isnan(inputs).any(axis=0), np.nan, not decisive)))


def _find_members(name: str, values: list[str | float], negate: bool, scope: _Scope) -> Result:
    table = scope.table
    _refuse_codes(table, name, values)
    if table.get_kind(name) == "date":
        try:
            is_member_R = np.isin(table.days(name), [_parse_date(str(one)) for one in values])
        except ValueError:
            raise _refuse(f"{name} holds dates; write a date as '2024-12-31', and test for none with missing") from None
    else:
        indices_R = scope.match(name, values)
        is_member_R, found = indices_R >= 0, {to_key(values[index]) for index in np.unique(indices_R) if index >= 0}
        scope.notes.extend(f"no row has {value!r} in {name}" for value in values if to_key(value) not in found)
    return Result(np.where(table.find_present(name), is_member_R != negate, np.nan))


def _count_days(texts: list[str], formulas: list[Formula], scope: _Scope) -> Result:
    ends = []
    for text, formula in zip(texts, formulas, strict=True):
        is_text = text.isidentifier() and scope.table.get_kind(text) == "text" and scope.table.find_present(text).any()
        result = None if is_text else formula(scope)
        if result is None or not (result.is_date or np.isnan(result.values_R).all()):
            column = text if text.isidentifier() else "COLUMN"
            raise _refuse(f"{text} does not hold dates; add --type {column}:date and --date-format")
        ends.append(result.values_R)
    start_R, end_R = _match_precision(ends)
    days_R = np.round((end_R - start_R) * _MILLISECONDS_PER_DAY) / _MILLISECONDS_PER_DAY
    call = f"days({', '.join(texts)})"
    if num_negative := int((days_R < 0).sum()):
        scope.notes.append(
            f"{call} is negative in {num_negative:,} rows; check the order of day and month, and two-digit years"
        )
    if num_long := int((days_R > _MAX_DAYS).sum()):
        scope.notes.append(
            f"{call} is over 120 years in {num_long:,} rows; leave out a date such as 9999-12-31 with --missing"
        )
    return Result(days_R)


def _reduce_per_person(name: str, formula: Formula, scope: _Scope) -> Result:
    if (person_R := scope.table.index_people()) is None:
        raise _refuse(f"{name} needs the column with the person ID; add --person COLUMN")
    values_R, is_date = formula(scope)
    values_P = np.full(person_R.max() + 1, np.nan)
    _PER_PERSON[name].at(values_P, person_R, values_R)
    return Result(values_P[person_R], is_date)


def _list_units(node: ast.expr, find_unit: Callable[[str], str]) -> list[str]:
    def list_all(nodes: Sequence[ast.expr]) -> list[str]:
        return [unit for one in nodes for unit in _list_units(one, find_unit)]

    match node:
        case ast.Constant():
            return []
        case ast.Name(name):
            return [find_unit(name)]
        case ast.Call(ast.Name("days")):
            return ["days"]
        case ast.Call(ast.Name(function), arguments) if function in _SELECTIONS or function in _PER_PERSON:
            return list_all(arguments)
        case ast.IfExp(_, first, second):
            return list_all([first, second])
        # Other sums may not convert like their terms: a difference of temperatures has no offset.
        case ast.BinOp(left, ast.Add() | ast.Sub(), right) if set(list_all([left, right])) == {"days"}:
            return ["days"]
    return [""]
