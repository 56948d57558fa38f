"""The server's open database, with queries and named transactions on one connection."""

from __future__ import annotations

import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from sqlalchemy import ColumnElement, Select, Table, bindparam, select
from sqlalchemy.schema import CreateIndex, CreateTable

from ....core.extras import explain_imports
from ....core.files import is_fsync_enabled
from ....errors import Corrupt, NotFound, StoreError
from ...config import ServerConfig, ServerHome
from ..durability.group_commit import GroupCommit
from .backend import Backend, Row
from .cache import TableCache
from .connection import Connection
from .schema import METADATA, VERSION
from .sqlite import SQLiteBackend
from .statements import Sql, Statement, matching, prepare

_OLDEST_VERSION = 9  # of the first release's schema


class Store:
    """An open database. Use it only on the thread that opened it, and keep transactions short.

    Args:
        path: Path of a SQLite file, or a back end, which the store then owns.
        read_only: Open the file without writing to it, which is safe while a server is running.
        migrate: Create or migrate the schema, unless the database is read-only.

    Raises:
        SchemaTooNew: A newer version of foedus wrote the database.
        Corrupt: The file is not a valid database.
        DatabaseInUse: Another store is writing to the PostgreSQL database.
    """

    def __init__(self, path: Path | Backend, *, read_only: bool = False, migrate: bool = True) -> None:
        self.backend = path if isinstance(path, Backend) else SQLiteBackend(path, read_only=read_only)
        self.cache = TableCache()
        self._commits, self._write_lock = GroupCommit(), threading.RLock()
        try:
            if migrate and not self.backend.read_only:
                with self._translate_errors("opening the database"):
                    _migrate(self.backend)
        except BaseException:
            self.backend.close()
            raise

    @property
    def path(self) -> Path:
        """Path of the SQLite file."""
        if not isinstance(self.backend, SQLiteBackend):
            raise StoreError(f"{self.backend.name} is not a SQLite file")
        return self.backend.path

    def close(self) -> None:
        self.cache.clear()
        self.backend.close()

    def read_version(self) -> int:
        """Return the schema version, which is 0 for an empty database."""
        with self._translate_errors("reading the database"):
            return self.backend.read_version()

    def list_tables(self) -> list[str]:
        """Return the sorted names of the existing tables, including those of other applications."""
        with self._translate_errors("reading the database"):
            return self.backend.list_tables()

    def query(self, statement: Statement, /, *values: object, **named: object) -> list[Row]:
        """Return the rows of a SELECT statement. See ``statements`` for its forms."""
        backend = self.backend
        sql = prepare(statement, backend.dialect)
        try:
            return backend.execute(sql.text, sql.bind(named) or values).fetchall()
        except backend.driver_error as error:
            raise backend.translate(error, "reading the database") from error

    def select(self, table: Table, /, *columns: str, **where: object) -> list[Row]:
        """Return these columns, or all, of the rows that have the values of ``where``, sorted by primary key."""
        return self.query(_prepare_select(table, columns, tuple(where), self.backend.dialect), **where)

    def find_by_prefix(self, statement: Statement, id: str, kind: str, hint: str) -> Row:
        """Return the only row that a ``select_by_prefix`` finds, or raise NotFound. ``kind`` names it in the error."""
        rows = self.query(statement, prefix=id, end=f"{id}\U0010ffff") if id else []
        if len(rows) != 1:
            found = f"more than one {kind}" if rows else f"no {kind}"
            raise NotFound(f"{found} has an id beginning with {id[:64]!r}", hint=hint)
        return rows[0]

    @contextmanager
    def transaction(self, name: str) -> Iterator[Connection]:
        """Run the block as one transaction, which is durable when the block exits.

        Inside ``group_commit``, it is only visible by then, and durable after the next ``flush``.

        Raises:
            DiskFull, StoreError: The transaction was rolled back. The message starts with ``name``.
            DatabaseUnavailable: The connection is lost, and the transaction may or may not have been committed.
        """
        backend = self.backend
        self._commits.check()
        try:
            with self._write_lock:
                backend.begin()
                try:
                    yield Connection(backend, self.cache)
                    backend.commit()
                except BaseException:
                    self.cache.clear()
                    backend.rollback()
                    raise
        except backend.driver_error as error:
            raise backend.translate(error, name) from error
        self._commits.record_commit()

    @asynccontextmanager
    async def group_commit(self, on_failure: Callable[[StoreError], object]) -> AsyncIterator[None]:
        """Let transactions in this block commit without waiting for the disk, and sync them in a thread.

        If a sync fails, ``on_failure`` is called, and every later transaction and flush raises DatabaseUnavailable. So
        does the block's exit.
        """
        if not is_fsync_enabled():
            yield
            return
        with self._translate_errors("opening the database's log"):
            wal = self.backend.open_log(self._write_lock)
        async with self._commits.running(wal, on_failure):
            yield

    async def flush(self) -> None:
        """Wait until every earlier transaction is durable, or raise DatabaseUnavailable. It is free if all are."""
        await self._commits.flush()

    def after_flush(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once every earlier transaction is durable: possibly at once, and never if a sync fails.

        Callbacks run in order, before later calls of ``flush`` return. The error of a deferred one is only logged.
        """
        self._commits.after_flush(callback)

    @contextmanager
    def snapshot(self) -> Iterator[Store]:
        """Yield a read-only store on its own connection, whose queries all see one state. Any thread may call this."""
        with closing(Store(self.backend.open_reader())) as reader:
            with reader._translate_errors("reading the database"):
                reader.backend.begin()
                reader.backend.read_version()  # the first read fixes the state
            yield reader

    @contextmanager
    def _translate_errors(self, action: str) -> Iterator[None]:
        try:
            yield
        except self.backend.driver_error as error:
            raise self.backend.translate(error, action) from error


def select_by_prefix(table: Table, *conditions: ColumnElement[bool]) -> Select[Any]:
    """Return the statement of ``Store.find_by_prefix``. It asks for a range of ids, so that it can use the index."""
    return select(table).where(table.c.id >= bindparam("prefix"), table.c.id < bindparam("end"), *conditions).limit(2)


@cache
def _prepare_select(table: Table, columns: tuple[str, ...], where: tuple[str, ...], dialect: str) -> Sql:
    statement = select(*(table.c[name] for name in columns or table.c.keys())).order_by(*table.primary_key)
    return prepare(statement.where(*(matching(table, name) for name in where)), dialect)


@cache
def _prepare_schema(dialect: str) -> list[Sql]:
    tables = METADATA.sorted_tables
    indexes = sorted((index for table in tables for index in table.indexes), key=lambda index: str(index.name))
    statements: list[Statement] = [*map(CreateTable, tables), *map(CreateIndex, indexes)]
    return [prepare(statement, dialect) for statement in statements]


def _migrate(backend: Backend) -> None:
    """Create or migrate the schema in one transaction. After an error, closing the back end rolls it back."""
    backend.lock()
    if (version := backend.check_version()) == VERSION:
        return
    if version == 0:
        backend.begin()
        for sql in _prepare_schema(backend.dialect):
            backend.execute(sql.text)
        backend.write_version(VERSION)
        backend.commit()
    elif version < _OLDEST_VERSION:
        raise Corrupt(f"{backend.name} has schema version {version}, which no release wrote", hint="restore a backup")
    else:
        from .migrations import upgrade  # imports Alembic

        with backend.allow_long_statements():
            upgrade(backend, version)


def open_backend(home: ServerHome, config: ServerConfig, *, read_only: bool = False, serving: bool = False) -> Backend:
    """Connect to a server's database, without locking it or migrating its schema. See ``open_store``."""
    if config.database is None:
        return SQLiteBackend(home.database, read_only=read_only)
    with explain_imports():
        from .postgres import PostgresBackend
    return PostgresBackend(config.database.get_secret_value(), read_only=read_only, serving=serving)


def open_store(home: ServerHome, config: ServerConfig, *, read_only: bool = False, serving: bool = False) -> Store:
    """Open a server's database.

    Args:
        home, config: The server.
        read_only: Change nothing in the database, which is safe while a server is running.
        serving: The caller is a running server, whose session a standby may terminate when it takes over.

    Raises:
        ConfigError: The database's URL, credentials or privileges are wrong.
        DatabaseUnavailable: PostgreSQL does not accept connections at the moment.
    """
    return Store(open_backend(home, config, read_only=read_only, serving=serving))
