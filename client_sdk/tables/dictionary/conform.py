"""Check a table against a data dictionary, and convert it to the dictionary's units and categories.

A cell's new value depends only on that cell and on its column's type and unit, which registration fixes.

Shape suffixes: R rows, D distinct cells.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace

import numpy as np
import pyarrow as pa

from ....errors import ConfigError
from ....privacy.analytics.cells import to_key
from ....privacy.analytics.dictionary import Variable
from ..columns import Column
from ..grid import Mask, flag
from ..options import fold_name, get_setting
from ..table import Table
from ..vocabulary import BOOLEANS
from .units import convert_unit, is_known

_UNIT_IN_HEADER = re.compile(r"[(\[]([^()\[\]]{1,40})[)\]]\s*$")
_ROUNDING = 1e-12  # relative; a converted value at the end of its range is valid
_MAX_SHOWN = 5


def conform_table(table: Table, dictionary: Mapping[str, Variable]) -> Table:
    """Return the table with its defined columns converted.

    Raises:
        ConfigError: a column does not fit. The message names only the columns, and the hint has the details.
    """
    columns, problems = dict(table.columns), {}
    for name in table.columns:
        if (variable := find_variable(dictionary, name)) is not None:
            try:
                columns[name] = conform_column(table, name, variable)
            except ConfigError as error:
                problems[name] = f"{name}: {error}; {error.hint}"
    if problems:
        names = ", ".join(map(repr, problems))
        subject = f"column {names} does" if len(problems) == 1 else f"columns {names} do"
        raise ConfigError(f"{subject} not fit the data dictionary", hint=". ".join(problems.values()))
    return replace(table, columns=columns)


def find_variable(dictionary: Mapping[str, Variable], column: str) -> Variable | None:
    """Return a column's definition, whatever its case and spacing. Raise ``ConfigError`` if there are several."""
    found = [variable for name, variable in dictionary.items() if fold_name(name) == fold_name(column)]
    if len(found) > 1:
        raise ConfigError(f"the data dictionary defines the column {column!r} twice")
    return found[0] if found else None


def conform_column(table: Table, name: str, variable: Variable) -> Column:
    """Return one converted column, or raise a ``ConfigError`` that may quote the table and must stay at the site."""
    if not variable.optional and not table.find_present(name).any():
        raise ConfigError("it has no values", hint="check the export, or ask for optional = true in the dictionary")
    if variable.type == "category":
        return _conform_categories(table, name, variable)
    values_R, unit = table.numbers(name), find_unit(table, name)
    if variable.type == "boolean":
        wrong_R = ~np.isnan(values_R) & (values_R != 0) & (values_R != 1)
        _refuse(table, name, wrong_R, "neither true nor false", f"map codes with {flag('replace', f'{name}:OLD=NEW')}")
    if unit and variable.unit:
        converted_R = convert_unit(values_R, unit, variable.unit, variable.molar_mass)
        if converted_R is None:
            raise ConfigError(
                f"its unit {unit!r} cannot be converted to {variable.unit!r}",
                hint="convert it in the file, or for mass and moles, ask for molar_mass in the dictionary",
            )
        values_R = converted_R
    low, high = variable.range or (-np.inf, np.inf)
    fix = f"leave out a code with {flag('missing', f'{name}:CODE')}"
    fix += f", or state another unit with {flag('unit', f'{name}:UNIT')}" if variable.unit and not unit else ""
    wrong_R = (values_R < low - _ROUNDING * abs(low)) | (values_R > high + _ROUNDING * abs(high)) | np.isinf(values_R)
    _refuse(table, name, wrong_R, f"outside {low:g} to {high:g} {variable.unit or ''}".rstrip(), fix)
    position = table.columns[name].position
    return Column(variable.type, position, None, np.clip(values_R, low, high), unit=variable.unit or unit)


def find_unit(table: Table, name: str) -> str:
    """Return the unit that an option, the cells or a renamed header such as "Weight (lb)" states, or ""."""
    match = _UNIT_IN_HEADER.search(get_setting(table.options.rename, name) or "")
    in_header = match[1] if match and is_known(match[1]) else ""
    return get_setting(table.options.units, name) or table.columns[name].unit or in_header


def _conform_categories(table: Table, name: str, variable: Variable) -> Column:
    column, index = table.columns[name], variable.index_spellings()
    has_text = column.text_D is not None and column.kind != "number"
    cells_R = pa.array(table.values(name), from_pandas=True)
    if has_text:  # also the words of a boolean column, in which "F" may stand for female
        assert column.text_D is not None  # noqa: S101
        cells_R = column.text_D if column.codes_R is None else column.text_D.take(column.codes_R)
    encoded = cells_R.dictionary_encode(null_encoding="encode")
    if column.kind == "boolean":
        index = _index_truths(index) | index
    names_D = [None if cell is None else index.get(to_key(cell)) for cell in encoded.dictionary.to_pylist()]
    codes_R = encoded.indices.to_numpy()
    wrong_R = np.array([one is None for one in names_D])[codes_R] & table.find_present(name)
    fix = f"map them with {flag('replace', f'{name}:OLD=NEW')} or leave them out with {flag('missing', f'{name}:OLD')}"
    _refuse(table, name, wrong_R, f"not among {', '.join(map(repr, variable.categories))}", fix)
    return Column("text", column.position, codes_R, text_D=pa.array(names_D, pa.string()))


def _index_truths(index: Mapping[str, str]) -> dict[str, str]:
    """Let every word for true or false match, if the dictionary has one category for each, such as yes and no."""
    pairs = {(BOOLEANS[key], name) for key, name in index.items() if key in BOOLEANS and len(key) > 1}
    if len(pairs) != 2 or len(names := dict(pairs)) != 2:
        return {}
    return {to_key(word): names[truth] for word, truth in BOOLEANS.items()}


def _refuse(table: Table, name: str, wrong_R: Mask, problem: str, fix: str) -> None:
    if not wrong_R.any():
        return
    distinct = list(dict.fromkeys(table.values(name)[wrong_R].tolist()))
    shown = ", ".join(f"{one:.10g}" if isinstance(one, float) else repr(one[:60]) for one in distinct[:_MAX_SHOWN])
    shown += ", …" if len(distinct) > _MAX_SHOWN else ""
    raise ConfigError(
        f"{wrong_R.sum():,} of {len(table):,} cells are {problem}: {shown}, first in row {table.rows[wrong_R][0]}",
        hint=fix,
    )
