"""Turn a site's table into the records that statistical analyses read.

Error messages go to the server. Anything that may quote a record belongs in the hint, which does not.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ....columns.dictionary import Variable
from ....columns.roles import Roles
from ....errors import ConfigError
from ...table_readers.dictionary.coerce import coerce_numbers
from ...table_readers.dictionary.combine import get_rule
from ...table_readers.dictionary.requests import apply_dictionary
from ...table_readers.table import Table
from ..analyses.method import Floats, Records, SourceCounts
from ..query import Query


def prepare_records(table: Table, query: Query, home: Path | None = None) -> Records:
    """Return the columns that a query's analyses read, as its dictionary defines them, with one record per person.

    Args:
        table: A table with all of ``query.columns``.
        home: The site whose ``data.max_definitions`` the dictionary counts against. Pass None only if no server learns
            the outcome.

    Raises:
        SiteVeto: the site has checked too many definitions of a column.
        ConfigError: a column is missing, does not fit its definition, or has none and is not numeric. With noise, a
            cell that does not fit is missing instead.
        InvalidUpdate: there are more records than ``max_records_per_site``.
    """
    dictionary, strict, roles = query.dictionary or {}, query.noise is None, query.list_roles()
    table = table.select_columns(query.columns)
    combined = apply_dictionary(table, dictionary, home, strict=strict, roles=roles)
    query.require_size(len(combined))
    # Outside its survival analysis, a time or an event follows its own rule if it has one.
    ruled = [name for name in roles.paired if name in roles.outcomes or get_rule(dictionary, name) != "first"]
    if ruled:
        events = [one.event for one in roles.follow_ups if one.event in ruled]
        unpaired = Roles(outcomes=(*roles.outcomes, *events), times=roles.all_times)
        alone = apply_dictionary(table, dictionary, None, strict=strict, roles=unpaired)
        combined = replace(combined, columns={**combined.columns, **alone.select_columns(ruled).columns})
    shared = [name for name in roles.paired if roles.paired.count(name) > 1]  # such as one visit time for two events
    names: list[str] = []
    overrides = {}
    for index in range(len(query.analyses)):
        names += query.list_inputs(index)
        follow_up = query.find_follow_up(index)
        if follow_up is None:
            continue
        pair = follow_up.time, follow_up.event
        if {*pair} & {*ruled, *shared}:
            own = apply_dictionary(
                table.select_columns(pair), dictionary, None, strict=strict, roles=Roles(follow_ups=(follow_up,))
            )
            overrides[index] = _read_columns(own, pair, query)
    return Records(_read_columns(combined, names, query), source=_count_source(combined), overrides=overrides)


def _count_source(table: Table) -> SourceCounts:
    return SourceCounts(
        num_rows=table.flow.num_rows,
        num_filtered_rows=table.flow.num_filtered_rows,
        num_filtered_people=table.flow.num_filtered,
        has_filter=table.flow.has_filter,
        assumed_units=frozenset(table.flow.assumed_units),
        units=table.flow.units,
        has_layout=table.layout is not None,
    )


def _read_columns(table: Table, names: Sequence[str], query: Query) -> dict[str, Floats]:
    dictionary, strict = query.dictionary or {}, query.noise is None
    columns = {name: _read_column(table, name, dictionary.get(name), strict) for name in dict.fromkeys(names)}
    for values in columns.values():
        values.flags.writeable = False  # all steps of a query share them
    return columns


def _read_column(table: Table, name: str, variable: Variable | None, strict: bool) -> Floats:
    if variable is None and strict:
        return _read_undefined(table, name)
    if variable is None:
        return coerce_numbers(table, name)
    if variable.type != "category":
        return table.numbers(name)
    column = table.columns[name]
    indices = pc.index_in(column.text_D, pa.array(list(variable.categories), pa.string()))
    numbers = indices.cast(pa.float64()).to_numpy(zero_copy_only=False)
    return replace(table, columns={name: replace(column, numbers_D=numbers)}).numbers(name)


def _read_undefined(table: Table, name: str) -> Floats:
    try:
        values = table.numbers(name)
    except ConfigError as error:
        raise ConfigError(
            f"column {name!r} has values that are not numbers: define it in the query's [dictionary], such as with "
            'type = "category" and its categories',
            hint="; ".join(filter(None, (str(error), error.hint))),
        ) from None
    if (infinite := np.isinf(values)).any():
        raise ConfigError(f"column {name!r} has an infinite value", hint=f"it is in row {table.rows[infinite][0]}")
    return values
