"""Turn a site's table into the records that statistical analyses read.

Error messages go to the server. Anything that may quote a record belongs in the hint, which does not.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...errors import ConfigError
from ...privacy.analytics.analyses.method import Floats, Records
from ...privacy.analytics.dictionary import Variable
from ...privacy.analytics.query import Query
from ..tables.dictionary.coerce import coerce_numbers
from ..tables.dictionary.requests import apply_dictionary
from ..tables.table import Table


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
    dictionary, strict = query.dictionary or {}, query.noise is None
    table = table.select_columns(query.columns)
    table = apply_dictionary(table, dictionary, home if dictionary else None, strict=strict)
    query.require_size(len(table))
    names = dict.fromkeys(name for analysis in query.analyses for name in analysis.list_columns())
    columns = {name: _read_column(table, name, dictionary.get(name), strict) for name in names}
    for values in columns.values():
        values.flags.writeable = False  # all steps of a query share them
    return Records(columns)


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
