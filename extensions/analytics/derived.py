"""A query's expressions: check them against its dictionary, and evaluate them on one record per person.

Whether an expression is valid depends only on the query, and a person's value only on their own record. So no record
can cause an error or change another, as differential privacy requires.

Shape suffixes: R records.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np

from ...columns.cells import list_codes, to_code, to_key, to_number
from ...columns.dictionary import Variable
from ...columns.expressions import Expression
from ...core.booleans import BOOLEANS
from ...errors import ConfigError
from .analyses.method import Floats, Mask
from .answer import Integers

MAX_DERIVED = 20


@lru_cache(maxsize=256)
def parse(text: str) -> Expression:
    """Return a query's expression, or raise ``ValueError``."""
    return Expression(text)


def list_needed(names: Iterable[str], derive: Mapping[str, str]) -> list[str]:
    """Return these columns, followed by all those from which they are derived."""
    needed = dict.fromkeys(names)
    for name in reversed(list(derive)):
        if name in needed:
            needed.update(dict.fromkeys(parse(derive[name]).columns))
    return list(needed)


def list_formulas(derive: Mapping[str, str], dictionary: Mapping[str, Variable]) -> tuple[str, ...]:
    """Return the derived columns that could single out a person, as ``weight * (age == 97)`` does.

    Arithmetic or a definition's range can do so too, so only a plain logarithm or root of a table's column is exempt.
    """
    names = []
    for name, text in derive.items():
        call = re.fullmatch(r"(?:log|sqrt)\((\w+)\)", text, re.ASCII)
        if call is None or call[1] in derive or name in dictionary:
            names.append(name)
    return tuple(names)


def define_columns(derive: Mapping[str, str], dictionary: Mapping[str, Variable]) -> dict[str, Variable]:
    """Return the dictionary, with a definition for each derived column that it leaves out."""
    variables = dict(dictionary)
    for name, text in derive.items():
        if parse(text).is_condition:
            variables.setdefault(name, Variable(type="boolean"))
        else:
            variables.setdefault(name, Variable(type="number"))
    return variables


def check_derived(derive: Mapping[str, str], variables: Mapping[str, Variable]) -> None:
    """Raise ``ValueError`` unless each derived column can be computed from the dictionary and the earlier ones."""
    later = set(derive)
    for name, text in derive.items():
        for column in parse(text).columns:
            if column in later:
                raise ValueError(f"{name!r} uses {column!r} before it is derived: reorder [derive], or use a new name")
        _check_expression(text, variables)
        later.remove(name)
        if variables[name].combine != "first":
            raise ValueError(f"{name!r} is derived from one record per person: move combine to its inputs")
        for category, spellings in variables[name].categories.items():
            if np.isnan([to_number(one) for one in (category, *spellings)]).all():
                raise ValueError(f"{name!r} is derived, so each category needs its number, as in {{ {category} = 1 }}")


def check_condition(text: str, variables: Mapping[str, Variable]) -> None:
    """Raise ``ValueError`` unless an expression can select a subgroup."""
    _check_expression(text, variables)
    booleans = [name for name, one in variables.items() if one.type == "boolean"]
    if not parse(text).is_condition and text.strip() not in booleans:
        raise ValueError(f'where = {text!r} is not a condition: compare it with a value, as in "age >= 65"')


def evaluate(text: str, columns: Mapping[str, Floats], variables: Mapping[str, Variable]) -> Floats:
    """Return each record's value of a checked expression, or NaN."""
    source = _Source(columns, variables)
    result, _ = parse(text).evaluate(source, source.match)
    return result.values_R


def conform_values(values_R: Floats, variable: Variable) -> Floats:
    """Return derived values as ``Records`` holds them. One that does not fit its definition is missing."""
    if variable.type == "boolean":
        return np.where(np.isin(values_R, (0, 1)), values_R, np.nan)
    if variable.type == "number":
        low, high = variable.range or (-np.inf, np.inf)
        return np.where((values_R >= low) & (values_R <= high), values_R, np.nan)
    spellings = [(name, *others) for name, others in variable.categories.items()]
    codes = np.array([(to_number(one), index) for index, group in enumerate(spellings) for one in group])
    numbers, indices = codes[codes[:, 0].argsort()].T
    places_R = np.minimum(np.searchsorted(numbers, values_R), len(numbers) - 1)
    return np.where(numbers[places_R] == values_R, indices[places_R], np.nan)


def _check_expression(text: str, variables: Mapping[str, Variable]) -> None:
    expression = parse(text)
    if expression.has_dates:
        raise ValueError(f"{text!r} uses dates, which a query cannot read: ask the sites to derive a number from them")
    for name in expression.columns:
        if name not in variables:
            raise ValueError(
                f"{text!r} uses {name!r}, which [dictionary] does not define: define it there if it is a column, or "
                "put it in quotation marks if it is a category"
            )
    for name, value in expression.literals:
        _check_literal(name, value, variables[name])
    try:
        evaluate(text, dict.fromkeys(expression.columns, np.zeros(1)), variables)
    except ConfigError as error:
        raise ValueError(f"{text!r}: {error}; {error.hint}") from None


def _check_literal(name: str, value: str | float, variable: Variable) -> None:
    """Refuse a value that no record can have, since ``sex != 'femal'`` would select everybody."""
    if variable.type == "number":
        if np.isnan(to_number(value)):
            raise ValueError(f"{name} is a number, so it is never {value!r}: compare it with a number")
    elif _index_levels(tuple(variable.categories)).keys().isdisjoint(list_codes(value)):
        levels = variable.categories or ("yes", "no")
        raise ValueError(f"{name} is never {value!r}: use one of {', '.join(map(repr, levels))}")


@lru_cache(maxsize=64)
def _index_levels(categories: tuple[str, ...]) -> dict[str, int]:
    """Return the index of each category by its ``to_code``, or without categories, the value of each boolean word."""
    if not categories:
        return {to_key(word): int(value) for word, value in BOOLEANS.items()}
    return {to_code(name): index for index, name in enumerate(categories)}


@lru_cache(maxsize=64)
def _parse_levels(categories: tuple[str, ...]) -> Floats:
    return np.array([to_number(name) for name in categories])


@dataclass(frozen=True, slots=True)
class _Source:
    """Records as an expression reads them."""

    columns: Mapping[str, Floats]
    variables: Mapping[str, Variable]

    def __len__(self) -> int:
        return len(next(iter(self.columns.values())))

    def get_kind(self, name: str) -> str:
        return self.variables[name].type

    def get_labels(self, name: str) -> Mapping[str, str]:  # noqa: ARG002
        return {}

    def numbers(self, name: str) -> Floats:
        categories = tuple(self.variables[name].categories)
        if not categories:
            return self.columns[name]
        numbers = _parse_levels(categories)
        if np.isnan(numbers).any():
            raise ConfigError(f"{name} is not a number", hint=f"name its categories, as in {name} == {categories[0]!r}")
        return np.append(numbers, np.nan)[np.nan_to_num(self.columns[name], nan=-1).astype(np.int64)]

    values = days = instants = numbers

    def find_present(self, name: str) -> Mask:
        return ~np.isnan(self.columns[name])

    def index_people(self) -> None:
        raise ConfigError("a query has one record per person", hint="set combine in [dictionary] instead")

    def match(self, name: str, values: Sequence[str | float]) -> Integers:
        variable = self.variables[name]
        wanted = [[to_number(one)] for one in values]
        if variable.type != "number":
            levels = _index_levels(tuple(variable.categories))
            wanted = [[levels[code] for code in list_codes(one) if code in levels] for one in values]
        indices_R = np.full(len(self), -1)
        for index, numbers in enumerate(wanted):
            indices_R[np.isin(self.columns[name], numbers)] = index
        return indices_R
