"""Prepare a table for a study: check it, convert it, and combine each person's rows into one record.

Shape suffixes: R rows, P people.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ....core.columns.dictionary import Variable
from ....core.columns.roles import Roles, find_time_unit
from ....errors import ConfigError
from ..grid import Mask
from ..table import Table
from .coerce import coerce_column
from .combine import clear_cells, combine_rows, find_lost_values
from .conform import conform_column, convert_defined
from .follow_up import combine_follow_up
from .outcomes import clear_undecided, list_without_rule, refuse_differing, refuse_undecided
from .stated_units import list_assumed_units, list_unconverted_units, require_time_unit


def prepare_table(table: Table, defined: Mapping[str, Variable], roles: Roles, *, strict: bool) -> Table:
    """Do the work of ``apply_dictionary``. ``defined`` and ``roles`` spell the columns as the table does."""
    defined = _complete_definitions(defined, roles)
    for name in roles.all_times:
        require_time_unit(table, name, defined[name], strict=strict)
    refuse_undecided(table, defined, roles, strict=strict)
    converted, wrong = _convert(clear_undecided(table, roles), defined, strict)
    combined = combine_rows(converted, defined)
    columns = dict(combined.columns)
    for follow_up in reversed(roles.follow_ups):
        columns |= combine_follow_up(converted, follow_up, defined, strict=strict)
    combined = replace(combined, columns=columns)
    misfits = {name: find_lost_values(table, combined, name, wrong_R) for name, wrong_R in wrong.items()}
    for name in list_without_rule(defined, roles):
        refuse_differing(converted, name, strict=strict)
        if not strict:
            differs_P = converted.find_varying(name)
            columns[name] = clear_cells(combined, name, differs_P)
            misfits[name] = differs_P | misfits.get(name, False)
    flow = replace(
        table.flow,
        assumed_units=list_assumed_units(table, defined, roles, strict=strict),
        units=list_unconverted_units(table, defined, strict=strict),
    )
    return replace(combined, columns=columns, misfits=misfits, flow=flow)


def _complete_definitions(defined: Mapping[str, Variable], roles: Roles) -> dict[str, Variable]:
    """Define every time and event, and give each time the unit that its name states."""
    number = Variable(type="number", optional=True)
    complete = dict.fromkeys((*roles.paired, *roles.times), number) | dict(defined)
    for name in roles.all_times:
        if complete[name].type != "number":
            raise ConfigError(f'the time {name!r} needs type = "number" in the [dictionary]')
        complete[name] = complete[name].model_copy(update={"unit": find_time_unit(name, complete[name]) or None})
    return complete


def _convert(table: Table, defined: Mapping[str, Variable], strict: bool) -> tuple[Table, dict[str, Mask]]:
    """Return the converted table, and mark the cells of each column that have lost their value."""
    if strict:
        return replace(table, columns={**table.columns, **convert_defined(table, defined, conform_column)}), {}
    coerced = convert_defined(table, defined, coerce_column)
    columns = {name: column for name, (column, _) in coerced.items()}
    wrong = {name: wrong_R for name, (_, wrong_R) in coerced.items()}
    return replace(table, columns={**table.columns, **columns}), wrong
