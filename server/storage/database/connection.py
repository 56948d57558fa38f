"""The statements of an open transaction."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cache

from sqlalchemy import Table, bindparam

from .backend import Backend, Cursor
from .cache import TableCache
from .statements import Sql, Statement, Upsert, given, matching, prepare

_Names = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Connection:
    """An open transaction, which keeps ``cache`` current.

    A back end may delay a statement until a result is read or the transaction ends. Its error is raised then, so do not
    catch database errors inside a transaction.
    """

    backend: Backend
    cache: TableCache

    def execute(
        self, statement: Statement, values: Sequence[object] = (), /, *, only: Hashable | None = None, **named: object
    ) -> Cursor:
        """Run a statement. If it affects just one of its table's cached values, ``only`` may give that key."""
        sql = prepare(statement, self.backend.dialect)
        self.cache.invalidate(sql.writes, only)
        return self.backend.execute(sql.text, sql.bind(named) or values)

    def executemany(self, statement: Statement, rows: Iterable[Mapping[str, object] | Sequence[object]], /) -> None:
        """Run a statement once for each row of values."""
        if rows := list(rows):
            sql = prepare(statement, self.backend.dialect)
            self.cache.invalidate(sql.writes)
            self.backend.executemany(sql.text, [sql.bind(row) if isinstance(row, Mapping) else row for row in rows])

    def insert(self, table: Table, /, **values: object) -> None:
        """Add a row."""
        self._run(_prepare_insert(table, tuple(values), self.backend.dialect), values)

    def upsert(self, table: Table, /, **values: object) -> None:
        """Add a row, or set these columns of the row that has its primary key."""
        self._run(_prepare_upsert(table, tuple(values), self.backend.dialect), values)

    def update(self, table: Table, where: Mapping[str, object], /, **values: object) -> Cursor:
        """Set columns in the rows that have the values of ``where``."""
        sql = _prepare_update(table, tuple(where), tuple(values), self.backend.dialect)
        return self._run(sql, values | {f"where_{name}": value for name, value in where.items()})

    def delete(self, table: Table, /, **where: object) -> None:
        """Delete the rows that have these values."""
        self._run(_prepare_delete(table, tuple(where), self.backend.dialect), where)

    def _run(self, sql: Sql, values: Mapping[str, object]) -> Cursor:
        self.cache.invalidate(sql.writes)
        return self.backend.execute(sql.text, sql.bind(values))


@cache
def _prepare_insert(table: Table, names: _Names, dialect: str) -> Sql:
    return prepare(table.insert().values(given(*names)), dialect)


@cache
def _prepare_upsert(table: Table, names: _Names, dialect: str) -> Sql:
    changed = (name for name in names if not table.c[name].primary_key)
    return prepare(Upsert(table, given(*names), given(*changed)), dialect)


@cache
def _prepare_update(table: Table, where: _Names, names: _Names, dialect: str) -> Sql:
    conditions = (table.c[name] == bindparam(f"where_{name}") for name in where)
    return prepare(table.update().where(*conditions).values(given(*names)), dialect)


@cache
def _prepare_delete(table: Table, where: _Names, dialect: str) -> Sql:
    return prepare(table.delete().where(*(matching(table, name) for name in where)), dialect)
