"""Check a site's tables against a data dictionary. The findings quote values, so they stay at the site."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from pydantic import ConfigDict

from ....core.configuration import Settings, load
from ....errors import ConfigError
from ....privacy.analytics.dictionary import Dictionary, Variable
from ..options import fold_name
from ..registered import load_data_settings, read_entry
from ..table import Table
from .conform import conform_column, find_unit, find_variable
from .requests import list_definitions
from .units import fold_unit


class _DictionaryFile(Settings):
    """A plan, a query or any other TOML file with a dictionary."""

    model_config = ConfigDict(extra="ignore")

    dictionary: Dictionary


@dataclass(frozen=True, slots=True)
class Finding:
    """The result for one column. ``detail`` gives the problem and its fix, or how the unit is treated."""

    table: str | None
    column: str
    definition: str
    fits: bool
    detail: str


def check_tables(home: Path, file: Path | None) -> list[Finding]:
    """Check the registered tables against the dictionary in a file, or else the definitions last requested.

    Raises:
        ConfigError: there is no dictionary, or a table cannot be read.
    """
    tables = load_data_settings(home).tables
    if file is not None:
        dictionary = load(_DictionaryFile, file).dictionary
    else:
        registered = {fold_name(name) for entry in tables.values() for name in entry.columns}
        dictionary = {name: known[-1] for name, known in list_definitions(home).items() if name in registered}
    if not dictionary:
        raise ConfigError("there is no data dictionary to check against", hint="name a plan that has one")
    findings = [
        Finding(None, name, variable.describe(), False, "no registered table allows this column")
        for name, variable in dictionary.items()
        if not any(entry.has_columns([name]) for entry in tables.values())
    ]
    for name, entry in tables.items():
        if defined := {column: one for column in entry.columns if (one := find_variable(dictionary, column))}:
            table = read_entry(entry, home)
            findings += [_check_column(name, table, column, variable) for column, variable in defined.items()]
    return findings


def _check_column(table_name: str, table: Table, name: str, variable: Variable) -> Finding:
    try:
        conform_column(table, name, variable)
    except ConfigError as error:
        return Finding(table_name, name, variable.describe(), False, f"{error}; {error.hint}")
    unit, detail = find_unit(table, name), ""
    if variable.unit and not unit:
        detail = f"the table states no unit, so its numbers are taken as {variable.unit}"
    elif variable.unit and fold_unit(unit) != fold_unit(variable.unit):
        detail = f"converted from {unit}"
    return Finding(table_name, name, variable.describe(), True, detail)
