"""A site's records: columns by name, read by the site's own function, never sent.

Error messages go to the server. Anything that may quote a record belongs in the hint or the cause, which do not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from ...errors import ConfigError, TaskFailed
from ...privacy.analytics.answer import Integers
from ...privacy.analytics.cells import Values, find_column, to_array
from ...privacy.analytics.counters import encode
from ...privacy.analytics.query import Query
from ..config import RecordsEntry
from ..task_source import load_attribute

_KEPT_LOCAL = "the cause is shown at the site only"


@dataclass(frozen=True, slots=True, eq=False)
class Records:
    """Columns of values, one for each record.

    Attributes:
        columns: by name.
        people_R: whose record each is; None where each is of another person.
    """

    columns: Mapping[str, Values] = field(repr=False)
    people_R: Values | None = field(default=None, repr=False)

    def compute_counters(self, query: Query) -> Integers:
        """What this site adds to the sum of a query: K counters, int64.

        Raises:
            ConfigError: a column is missing, or is not as the query needs it.
            InvalidUpdate: there are more records than the query takes of a site.
        """
        return encode(query, self.columns, self.people_R)


def read_records(entry: RecordsEntry, base_folder: Path) -> Records:
    """Call the site's function. It may take its time: run it in a thread.

    Raises:
        ConfigError: it is missing, or returns no columns.
        TaskFailed: it raised an error, which is the cause of this one and is told to nobody else.
    """
    try:
        function = load_attribute(entry.entry, base_folder)
    except ConfigError as error:
        if error.__cause__ is None:
            raise
        # A module may read the records while it is imported.
        hint = "; ".join(filter(None, (_describe(error.__cause__), error.hint)))
        raise ConfigError(f"{entry.entry} could not be imported; {_KEPT_LOCAL}", hint=hint) from error.__cause__
    if not callable(function):
        raise ConfigError(f"{entry.entry} is a {type(function).__name__}, expected a function that returns columns")
    columns = _columns(entry.entry, _called(entry.entry, lambda: function(**entry.parameters)))
    if entry.person is None:
        return Records(columns)
    try:
        return Records(columns, find_column(columns, entry.person))
    except ConfigError as error:
        hint = f"correct person under [records]; {error.hint}"
        raise ConfigError(f"{entry.entry} returns no column {entry.person!r}", hint=hint) from None


def _called(entry: str, call: Callable[[], Any]) -> Any:
    try:
        return call()
    except Exception as error:
        # What a parser says of a record may hold the record.
        raise TaskFailed(f"{entry} failed with {type(error).__name__}; {_KEPT_LOCAL}", hint=_describe(error)) from error


def _describe(error: BaseException) -> str:
    cause = f"{type(error).__name__}: {str(error).strip():.500}"
    if isinstance(error, UnicodeDecodeError):
        return f"{cause}; save the file as UTF-8, or pass its encoding to the reader, such as encoding='cp1252'"
    return cause


def _columns(entry: str, found: Any) -> dict[str, Values]:
    """Mappings as they are, and what looks like one, such as a data frame."""
    if not callable(getattr(found, "items", None)):
        raise ConfigError(f"{entry} returned a {type(found).__name__}, expected columns by name")
    columns: dict[str, Values] = {
        str(name): values if isinstance(values, list) else to_array(values) for name, values in found.items()
    }
    for name, values in columns.items():
        if isinstance(values, np.ndarray) and values.ndim != 1:
            raise ConfigError(f"{entry}: column {name!r} has {values.ndim} dimensions, expected 1")
    return columns
