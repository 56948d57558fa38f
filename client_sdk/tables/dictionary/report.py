"""Check a site's tables against a data dictionary. The findings quote values, so they stay at the site."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import ConfigDict

from ....core.configuration import Settings, load
from ....errors import ConfigError
from ....privacy.analytics.dictionary import Dictionary, Variable
from ..grid import flag
from ..options import fold_name
from ..registered import load_data_settings, read_entry
from ..table import Table
from ..units.conversion import are_same
from .coerce import coerce_column
from .combine import count_varying
from .conform import conform_column, find_variable
from .requests import list_definitions


class _DictionaryFile(Settings):
    """A plan, a query or any other TOML file with a dictionary."""

    model_config = ConfigDict(extra="ignore")

    dictionary: Dictionary


@dataclass(frozen=True, slots=True)
class Finding:
    """The result for one column. ``detail`` gives the problem and its fix, or how units and rows are treated."""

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


def describe_misfit(table: Table, name: str, variable: Variable) -> str:
    """Return why a column does not fit its definition and how to fix that, or ""."""
    try:
        conform_column(table, name, variable)
        _, wrong_R = coerce_column(table, name, variable)
    except ConfigError as error:
        return f"{error}; {error.hint}"
    if not wrong_R.any():
        return ""
    return (
        f"{wrong_R.sum():,} of {len(table):,} cells have an ambiguous unit or decimal mark, so noisy results treat "
        f"them as missing, first in row {table.rows[wrong_R][0]}; add {flag('unit', f'{name}:UNIT')} or --decimal"
    )


def _check_column(table_name: str, table: Table, name: str, variable: Variable) -> Finding:
    if problem := describe_misfit(table, name, variable):
        return Finding(table_name, name, variable.describe(), False, problem)
    converted = replace(table, columns={name: conform_column(table, name, variable)})
    unit = replace(table, columns={name: table.parse_column(name)}).find_unit(name) if variable.unit else ""
    details = []
    if variable.unit and not unit:
        details.append(f"the table states no unit, so its numbers are taken as {variable.unit}")
    elif variable.unit and not are_same(unit, variable.unit):
        details.append(f"converted from {unit}")
    if variable.combine == "first" and (num_varying := count_varying(converted, name)):
        details.append(f"the first value is used where a person's rows differ (people affected: {num_varying:,})")
    return Finding(table_name, name, variable.describe(), True, "; ".join(details))
