"""Refuse outcomes that a default could change.

A strict check reads the cells. Any other reads only the registered layout. Messages go to the server, and hints do not.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from ....core.columns.cells import to_key
from ....core.columns.dictionary import Variable
from ....core.columns.roles import Roles
from ....errors import ConfigError
from ..table import Table
from ..undecided import Undecided, explain_all, list_undecided
from ..vocabulary import NOT_MEASURED
from .combine import clear_cells, count_varying, get_rule

REGISTER_AGAIN = "if the file has been corrected, add it again with 'foedus site data add'"


def refuse_undecided(table: Table, defined: Mapping[str, Variable], roles: Roles, *, strict: bool) -> None:
    """Raise ``ConfigError`` if an outcome of an unconverted table has words that only the site can interpret."""
    for name in _list_outcomes(table, roles):
        settled: set[str] = set()
        if name in defined and not table.get_column(name).is_derived:
            settled.update(defined[name].index_spellings())
            if defined[name].unit:
                settled.update(map(to_key, NOT_MEASURED))
        found = [one for one in list_undecided(table, name) if to_key(one.word) not in settled]
        words = [one.word for one in found]
        if not strict:
            words = [word for word in table.get_layout(name).undecided if to_key(word) not in settled]
        if words:
            registered = [Undecided(name, table.get_kind(name), word) for word in words]
            raise ConfigError(
                f"the outcome {name!r} depends on cells that may or may not mean a missing value: the site must state "
                "their meaning, or the dictionary must list them as categories",
                hint=explain_all(found) or f"{explain_all(registered)}; {REGISTER_AGAIN}",
            )


def clear_undecided(table: Table, roles: Roles) -> Table:
    """Remove a derived outcome from each person who has an undecided word in its inputs."""
    columns, person_R = dict(table.columns), table.index_people()
    for name in _list_outcomes(table, roles):
        marked_R = table.find_undecided(name)
        if not marked_R.any():
            continue
        if person_R is not None:  # person_max copies a value to the other rows
            marked_R = np.bincount(person_R, marked_R)[person_R] > 0
        columns[name] = clear_cells(table, name, marked_R)
    return replace(table, columns=columns)


def _list_outcomes(table: Table, roles: Roles) -> list[str]:
    derived_times = [name for name in roles.all_times if table.get_column(name).is_derived]
    return [*roles.outcomes, *(one.event for one in roles.follow_ups), *derived_times]


def list_without_rule(defined: Mapping[str, Variable], roles: Roles) -> list[str]:
    """Return the outcomes for which nothing says how to combine a person's rows."""
    return [name for name in roles.outcomes if get_rule(defined, name) == "first"]


def refuse_differing(table: Table, name: str, *, strict: bool) -> None:
    """Raise ``ConfigError`` if the rows of a person differ in a converted outcome."""
    differs, hint = table.get_layout(name).rows == "differ", REGISTER_AGAIN
    if strict:
        num_people = count_varying(table, name)
        differs, hint = num_people > 0, f"people affected: {num_people:,}"
    if differs:
        raise ConfigError(
            f"the outcome {name!r} differs between the rows of a person: set its combine in the [dictionary], such as "
            '"max" for ever, "last" or "first-row"',
            hint=hint,
        )
