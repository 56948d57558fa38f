"""The tables that a site has registered under ``[data]`` in ``policy.toml``. Requests read them only through here."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from pydantic import Field, model_validator

from ...core.configuration import Settings, read_toml, validate
from ...core.extras import diagnose_import
from ...core.files import sha256_file
from ...errors import ConfigError, SiteVeto
from ...plan import Name
from ...planning.tabular import TASK_NAME
from ...privacy.analytics.query import Column
from ..home import SiteHome
from .layout import ColumnLayout
from .options import ReadOptions, check_option_columns, fold_name, list_inputs

if TYPE_CHECKING:
    from .table import Table

TABULAR_TASK = TASK_NAME  # the built-in task that trains on registered tables


class TableEntry(Settings):
    """A registered table. ``foedus site data add`` writes these keys.

    Attributes:
        path: The file, which is read again for each request. A relative path starts at the site's home.
        columns: The columns that queries and the tabular task may use. No other column is given to them.
        person: The column with each record's person ID. If unset, each record counts as a different person.
        options: How to read the file.
        sha256: The digest of the file to which the row numbers in ``options.skip_rows`` refer.
        layout: The conventions of each column, from which the site refuses a noisy study that would misread them.
    """

    path: str
    columns: Annotated[tuple[Column, ...], Field(min_length=1)]
    person: str | None = None
    options: ReadOptions = ReadOptions()
    sha256: str | None = None
    layout: dict[str, ColumnLayout] | None = None

    def has_columns(self, columns: Collection[str]) -> bool:
        """Return whether all these columns may be used, whatever their case and spacing."""
        return set(map(fold_name, columns)) <= set(map(fold_name, self.columns))

    @model_validator(mode="after")
    def _validate_columns(self) -> TableEntry:
        names = [fold_name(name) for name in self.columns]
        if len(set(names)) < len(names):
            raise ValueError("a column is listed twice")
        if self.person is not None and fold_name(self.person) in names:
            raise ValueError("the person ID cannot also be a column that may be used")
        inputs = list_inputs(self.options.model_copy(update={"where": ()}), self.columns)
        if self.person and fold_name(self.person) in map(fold_name, inputs):
            raise ValueError("a column that may be used cannot be derived from the person ID")
        return self


class DataSettings(Settings):
    """The registered tables, and the limits that they share.

    Attributes:
        dataset: The dataset to which all use of the tables is charged. It is the same for all of them, because one
            person may be in several, and so that registering a file again does not renew its budget.
        min_sites: The minimum number of sites in a result. Limits that are set elsewhere in the policy also apply.
        tables: The tables, by a name that is known only at the site.
        max_definitions: How many different definitions of one column, from data dictionaries, the site ever accepts.
            For exact results, each tells the server whether all cells of the column fit. 0 refuses all dictionaries.
    """

    dataset: Name = "tables"
    min_sites: Annotated[int, Field(ge=3)] = 3
    tables: dict[Name, TableEntry] = Field(default_factory=dict)
    max_definitions: Annotated[int, Field(ge=0)] = 5

    def find(self, columns: Collection[str]) -> TableEntry:
        """Return the only table that has all these columns.

        Raises:
            SiteVeto: there is none, or several.
        """
        found = [name for name, entry in self.tables.items() if entry.has_columns(columns)]
        if len(found) == 1:
            return self.tables[found[0]]
        if found:
            raise SiteVeto(
                "this site has several tables with these columns",
                hint=f"they are {', '.join(found)}; remove one with 'foedus site data remove', or add a column that "
                "only one of them has to the request",
            )
        if not self.tables:
            raise SiteVeto("this site has registered no table", hint="register one with 'foedus site data add FILE'")
        allowed = {fold_name(name) for entry in self.tables.values() for name in entry.columns}
        for column in columns:
            if fold_name(column) not in allowed:
                raise SiteVeto(
                    f"this site does not allow the column {column!r}: check its spelling, or ask the site to add it",
                    hint="the site can list it in 'foedus site data add FILE --columns …'",
                )
        raise SiteVeto("this site has these columns in different tables", hint="use the columns of one table")


def load_data_settings(home: Path) -> DataSettings:
    """Read ``[data]`` from the policy of the site in ``home``; raise ``ConfigError`` if it is invalid."""
    path = SiteHome(home).policy
    return validate(DataSettings, read_toml(path).get("data", {}), f"[data] in {path.name}")


def find_table(home: Path, columns: Collection[str]) -> TableEntry:
    """Return the registered table that has all these columns, without reading it; raise ``SiteVeto`` if none does."""
    return load_data_settings(home).find(columns)


def keep_first_records(table: Table) -> Table:
    """Return each person's first record, so that a guarantee per example holds per person."""
    return table if table.people is None else table.select(table.find_first_records())


def read_entry(
    entry: TableEntry, home: Path, columns: Sequence[str] | None = None, *, spellings: bool = False
) -> Table:
    """Check a registered file, and return all its records with the given columns, by default all that may be used.

    All registered columns are checked, so whether the file is accepted does not depend on the request.

    Raises:
        SiteVeto: a column is not registered.
        ConfigError: the file cannot be read. Only the hint may quote it.
    """
    if columns is not None and not entry.has_columns(columns):
        raise SiteVeto("this site does not allow one of these columns")
    path = home / entry.path
    if entry.options.skip_rows and entry.sha256 and path.is_file() and sha256_file(path) != entry.sha256:
        raise ConfigError(
            "the table's file has changed and must be registered again",
            hint=f"the rows given with --skip-row may have moved in {path}; run 'foedus site data add' again",
        )
    try:
        table = _read_columns(entry, path, spellings=spellings, isolated=True)
    except ConfigError as error:
        # The name of a column that only an expression reads, such as hiv_status, is not for the server.
        allowed = set(map(fold_name, entry.columns))
        hidden = [name for name in list_inputs(entry.options, entry.columns) if fold_name(name) not in allowed]
        if not any(repr(name) in str(error) for name in hidden):
            raise
        raise ConfigError("a column that an expression uses cannot be read", hint=f"{error}; {error.hint}") from None
    registered = {fold_name(name): table.columns[name] for name in entry.columns}
    chosen = {name: registered[fold_name(name)] for name in (entry.columns if columns is None else columns)}
    if entry.layout is not None:
        table = replace(table, layout={fold_name(name): one for name, one in entry.layout.items()})
    return replace(table, columns=chosen)


def describe_file(
    path: Path, columns: Sequence[str], person: str | None, options: ReadOptions
) -> tuple[TableEntry, Table]:
    """Read a file that is to be registered, and return its entry and its records.

    The entry fixes each column's type, unit and layout, so that a later record cannot affect the others.

    Raises:
        ConfigError: no column is listed, or the file cannot be read.
    """
    if not columns:
        raise ConfigError("list the columns that may be used with --columns", hint=_suggest_columns(path, options))
    values = {"path": str(path.absolute()), "columns": columns, "person": person, "options": options}
    entry = validate(TableEntry, values, "the table")
    check_option_columns(options, [*columns, *filter(None, [person])])
    inputs = list_inputs(options, columns)

    def read_some(names: Sequence[str]) -> Table:
        return _read_columns(entry.model_copy(update={"columns": names}), path, spellings=False, isolated=False)

    try:
        table = read_some(inputs)
    except ConfigError as error:
        errors = list(find_unreadable(read_some, inputs, error).values())
        if len(errors) < 2:
            raise
        hint = "\n".join(f"{one}: {one.hint}" for one in errors)
        raise ConfigError(f"{len(errors)} columns cannot be read", hint=hint) from None
    read = {name: table.columns[name] for name in inputs}
    units = {name: table.find_unit(name) for name, one in read.items() if one.kind == "number"}
    fixed = {
        # Nothing shows the type of an empty column yet.
        "types": {name: one.kind for name, one in read.items() if not one.is_empty},
        # A header's % is no proof, because Excel may store fractions below it.
        "units": {name: unit for name, unit in units.items() if unit not in ("", "%")},
        "decimal": {name: one.mark for name, one in read.items() if one.borrowed_mark},
    }
    options = options.model_copy(update={key: value | getattr(options, key) for key, value in fixed.items()})
    sha256 = sha256_file(path) if options.skip_rows else None
    from .patterns import find_layout  # needs pyarrow, whose absence ``_read_columns`` explains

    layout = find_layout(table, columns)
    table = table.select_columns(columns)
    return entry.model_copy(update={"options": options, "sha256": sha256, "layout": layout}), table


def find_unreadable(
    read: Callable[[Sequence[str]], Table], columns: Sequence[str], error: ConfigError
) -> dict[str, ConfigError]:
    """Return the error of each column, given that of all together. A reader stops at the first, so this repeats it."""
    errors: dict[str, ConfigError] = {}
    rest = list(columns)
    while name := next((one for one in rest if f"column {one!r}" in str(error)), None):
        errors[name] = error
        rest.remove(name)
        try:
            read(rest or [name])
        except ConfigError as further:
            error = further
    return errors


def read_simulated(entry: TableEntry) -> Table:
    """Read a simulated site's file with its layout."""
    table = read_entry(entry, Path())
    from .patterns import find_layout  # needs pyarrow, whose absence ``read_entry`` explains

    layout = {fold_name(name): one for name, one in find_layout(table, entry.columns).items()}
    types = {name: kind for name, kind in table.kinds.items() if kind == "text"} | table.options.types
    return replace(table, layout=layout, options=table.options.model_copy(update={"types": types}))


def read_unregistered(path: Path, columns: Sequence[str], person: str | None, options: ReadOptions) -> Table:
    """Read a file as ``describe_file`` does, by default with all columns but the person ID."""
    from .reader import list_columns

    if not columns:
        hidden = {fold_name(name) for name in (*options.rename.values(), person or "")}
        names = {fold_name(name): name for name in (*list_columns(path, options), *options.rename, *options.derive)}
        columns = [name for key, name in names.items() if key not in hidden]
    return describe_file(path, columns, person, options)[1]


def _suggest_columns(path: Path, options: ReadOptions) -> str:
    from .reader import list_columns

    return f"the file has {', '.join(map(repr, list_columns(path, options)))}"


def _read_columns(entry: TableEntry, path: Path, *, spellings: bool, isolated: bool) -> Table:
    try:
        from .reader import read_table
    except ModuleNotFoundError as error:
        raise diagnose_import(error) or error from None

    return read_table(path, entry.columns, entry.options, spellings=spellings, isolated=isolated, person=entry.person)
