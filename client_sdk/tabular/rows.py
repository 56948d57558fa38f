"""The rows on which the tabular task works: one per person, from a registered table or, in a simulation, any file.

Shape suffixes: R rows.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ...core.configuration import read_toml, validate
from ...errors import ConfigError
from ...planning.tabular.preprocessing import Columns
from ...privacy.analytics.dictionary import Variable
from ..home import SiteHome
from ..ledger.settings import DatasetSettings
from ..tables.dictionary.requests import apply_dictionary
from ..tables.options import ReadOptions
from ..tables.registered import TableEntry, find_table, keep_first_records, read_entry
from .split import Mask, split_rows

if TYPE_CHECKING:
    from ..tables.table import Table


@dataclass(frozen=True, slots=True, eq=False)
class Rows:
    """Columns of a table with one row per person, the rows that are held out, and a digest of those.

    Unless the table ``names_people``, one person may have several of the rows. ``conform`` returns the columns of the
    same rows as a data dictionary defines them.
    """

    columns: Columns
    held_out_R: Mask
    split: str
    names_people: bool = False
    conform: Callable[[Mapping[str, Variable], bool], Columns] | None = None

    def select_columns(self, dictionary: Mapping[str, Variable] | None, *, strict: bool = True) -> Columns:
        """Return the columns under a dictionary, if there is one. A site with a privacy budget is never ``strict``.

        See ``apply_dictionary`` for that argument and for the errors.
        """
        if not dictionary:
            return self.columns
        if self.conform is None:
            raise ConfigError("a data dictionary needs rows that were read from a file")
        return self.conform(dictionary, strict)


class RegisteredRows:
    """A reader of a site's registered tables. It checks the policy every time, and reads a file only if it changed."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._cached: tuple[object, Rows] | None = None

    def names_people(self, columns: Sequence[str]) -> bool:
        """Return whether the table with these columns has a person ID, or raise ``SiteVeto``. It is not read."""
        return find_table(self._home, columns).person is not None

    def read(self, columns: Sequence[str]) -> Rows:
        """Return the rows of the table that has these columns.

        Raises:
            SiteVeto: A column is not registered.
            ConfigError: The file cannot be read.
        """
        entry, version = find_table(self._home, columns), None
        with suppress(OSError):  # the reader reports it
            status = (self._home / entry.path).stat()
            version = status.st_ino, status.st_size, status.st_ctime_ns
        key = entry, tuple(columns), version
        if self._cached is None or self._cached[0] != key:
            self._cached = key, _select_rows(read_entry(entry, self._home), columns, self._home)
        return self._cached[1]


def read_file(path: Path, columns: Sequence[str], person: str | None, options: ReadOptions) -> Rows:
    """Return the rows of a file as if it were registered with these columns; raise ConfigError if it cannot be read."""
    values = {"path": str(path), "columns": columns, "person": person, "options": options}
    try:
        return _select_rows(read_entry(validate(TableEntry, values, "the table"), Path()), columns, None)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}", hint=error.hint) from None


def _has_budget(home: Path | None) -> bool:
    if home is None:
        return False
    datasets = read_toml(SiteHome(home).policy).get("datasets", {})
    return any(validate(DatasetSettings, one, f"datasets.{name}").limited for name, one in datasets.items())


def _select_rows(table: Table, columns: Sequence[str], home: Path | None) -> Rows:
    """Split by person ID, or else by all registered columns, so that no plan or dictionary affects the split."""
    chosen = table.select_columns(columns)

    def conform(dictionary: Mapping[str, Variable], strict: bool) -> Columns:
        combined = apply_dictionary(chosen, dictionary, home, strict=strict and not _has_budget(home))
        return {name: combined.values(name) for name in columns}

    table = keep_first_records(table)
    keys = [table.values(name) for name in sorted(table.columns)] if table.people is None else [table.people]
    return Rows({name: table.values(name) for name in columns}, *split_rows(keys), table.people is not None, conform)
