"""PostgreSQL back end.

The writing session holds an advisory lock until it ends, so a database has at most one writer. A transaction's
statements are queued, and sent in one round trip when a result is read or the transaction commits.

Parameters and rows are converted, so that PostgreSQL stores and returns the same values as SQLite.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from decimal import Decimal
from functools import lru_cache
from typing import Any, ClassVar, Final

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.types.numeric import Int8

from ....core.files import is_fsync_enabled
from ....errors import ConfigError, Corrupt, DatabaseInUse, DatabaseUnavailable, DiskFull, StoreError
from ..durability.postgres_log import PostgresLog
from .backend import Backend, Row, replace_surrogates
from .postgres_checks import require_grants
from .postgres_connection import BoundedConnection, connect
from .postgres_url import Address, parse_url

WRITER_LOCK: Final = (0x666F6564, 1)  # key of the advisory lock
SERVER_NAME: Final = "foedus server"  # begins the application_name of a running server's writing session
VERSION_TABLE: Final = "foedus_schema"
_LOCK_WAIT: Final = "2s"  # a session releases its lock shortly after its client has disconnected
_MIGRATION_SECONDS: Final = 3600.0
_MAX_QUEUED_ROWS: Final = 1000
# Classes of SQLSTATE after which the writer gives up: shutdown or timeout, I/O, and a read-only database.
_FATAL: Final = ("57", "58", "25006")
_TABLES: Final = """
    SELECT CAST(relname AS text) FROM pg_class
    WHERE relkind IN ('r', 'p') AND relpersistence <> 't' AND pg_table_is_visible(oid)
        AND relnamespace <> CAST('pg_catalog' AS regnamespace)
"""
# PostgreSQL's text cannot hold NUL. This escaping is reversible and preserves the order of strings.
_ESCAPE, _ESCAPED_NUL, _ESCAPED_ESCAPE = "\x01", "\x01\x02", "\x01\x03"


class _Statement:
    """A queued statement, and the cursor over its result."""

    def __init__(self, backend: PostgresBackend, sql: str, batch: list[list[object]]) -> None:
        self._backend, self._sql, self.batch = backend, sql, batch
        self._rows: Iterator[Row] | None = None
        self._cursor: psycopg.RawCursor[Any] | None = None

    def send(self) -> None:
        self._cursor = psycopg.RawCursor(self._backend.connection)
        if len(self.batch) == 1:
            self._cursor.execute(self._sql, self.batch[0], binary=True)
        else:
            self._cursor.executemany(self._sql, self.batch)

    @property
    def rowcount(self) -> int:
        return self._wait().rowcount

    def __iter__(self) -> Iterator[Row]:
        if self._rows is None:
            self._rows = iter(decode_rows(self._wait()))
        return self._rows

    def fetchone(self) -> Row | None:
        return next(iter(self), None)

    def fetchall(self) -> list[Row]:
        return list(self)

    def _wait(self) -> psycopg.RawCursor[Any]:
        if self._cursor is None:
            self._backend.send_queue()
        if self._cursor is None:
            raise psycopg.InterfaceError("the statement's transaction was rolled back")
        return self._cursor


class PostgresBackend(Backend):
    """A session of a PostgreSQL database. ``serving`` marks it as a running server's, which a standby may terminate.

    ``url`` is a URL, or the address of another back end, which has already checked it for a pooler.

    Raises:
        ConfigError, DatabaseUnavailable: See ``connect``. A writer also needs the grants of ``check_grants``.
    """

    dialect, engine_url, driver_error = "postgresql", "postgresql+psycopg://", psycopg.Error
    connection: BoundedConnection

    def __init__(self, url: Address | str, *, read_only: bool = False, serving: bool = False) -> None:
        self.address = parse_url(url) if isinstance(url, str) else url
        self.name, self.read_only = self.address.name, read_only
        self.connection = connect(
            self.address, check_pooling=isinstance(url, str), application_name=SERVER_NAME if serving else "foedus"
        )
        self._queue: list[_Statement] = []
        self._num_queued = 0  # rows of values
        self._in_transaction = self._failed = self._ended = False
        try:
            self._configure()
        except psycopg.Error as error:
            self.close()
            raise self.translate(error, "opening the database") from error
        except BaseException:
            self.close()
            raise

    def execute(self, sql: str, values: Sequence[object] = (), /) -> _Statement:
        statement = _Statement(self, sql, [encode_values(values)])
        self._enqueue(statement)
        return statement

    def executemany(self, sql: str, rows: Iterable[Sequence[object]], /) -> None:
        if batch := [encode_values(values) for values in rows]:
            self._enqueue(_Statement(self, sql, batch))

    def send_queue(self) -> None:
        """Run the queued statements, and raise the first error."""
        queue, self._queue, self._num_queued = self._queue, [], 0
        if self._failed:
            raise psycopg.InterfaceError("an earlier statement of the transaction has failed")
        self._failed = self._in_transaction
        if len(queue) == 1:
            queue[0].send()
        else:
            self._send_pipeline(queue)
        self._failed = False

    def begin(self) -> None:
        if self._in_transaction:
            raise psycopg.InterfaceError("cannot start a transaction within a transaction")
        self._in_transaction = True
        self.execute(f"BEGIN ISOLATION LEVEL {'REPEATABLE READ' if self.read_only else 'READ COMMITTED'}")

    def commit(self) -> None:
        self._queue.append(_Statement(self, "COMMIT", [[]]))
        self.send_queue()
        self._in_transaction = False

    def rollback(self) -> None:
        self._queue, self._num_queued = [], 0
        self._in_transaction = self._failed = False
        if not self.connection.closed and self.connection.info.transaction_status != TransactionStatus.IDLE:
            self.connection.execute("ROLLBACK")

    def translate(self, error: Exception, action: str) -> Exception:
        state, text = getattr(error, "sqlstate", None) or "", str(error).partition("\n")[0]
        error.args = (text,)  # the further lines can quote a row, such as a noise seed
        if self.connection.closed or (state.startswith(_FATAL) and not self.read_only):
            hint = "check the database's log"
            if state == "57014":
                hint += f", or allow more than {self.address.timeout_seconds:g} seconds with timeout= in its URL"
            return self._give_up(
                DatabaseUnavailable(f"{action}: lost the connection to {self.name}: {text}", hint=hint)
            )
        if state == "53100":
            return DiskFull(f"{action}: {text}", hint="free some space for PostgreSQL; the run can then be resumed")
        if state in ("XX001", "XX002"):
            return Corrupt(f"{action}: {text}", hint="restore the database from a backup")
        if state in ("42501", "3F000"):
            return ConfigError(f"{action}: {text}", hint=f"make the user in the URL the owner of {self.name}")
        return StoreError(f"{action}: {text}")

    def read_version(self) -> int:
        if not self.execute("SELECT to_regclass($1) IS NOT NULL", (VERSION_TABLE,)).fetchall()[0][0]:
            return 0
        return int(self.execute(f"SELECT version FROM {VERSION_TABLE}").fetchall()[0][0])  # noqa: S608

    def list_tables(self) -> list[str]:
        return sorted({name for (name,) in self.execute(_TABLES)} - {VERSION_TABLE})

    def write_version(self, version: int) -> None:
        if not version:
            self.execute(f"DROP TABLE IF EXISTS {VERSION_TABLE}")
            return
        self.execute(f"CREATE TABLE IF NOT EXISTS {VERSION_TABLE} (version BIGINT PRIMARY KEY)")
        self.execute(f"DELETE FROM {VERSION_TABLE}")  # noqa: S608
        self.execute(f"INSERT INTO {VERSION_TABLE} VALUES ($1)", (version,))  # noqa: S608

    def lock(self) -> None:
        try:
            self.connection.execute(f"SET LOCAL lock_timeout = '{_LOCK_WAIT}'; SELECT pg_advisory_lock{WRITER_LOCK}")
        except psycopg.errors.LockNotAvailable:
            raise DatabaseInUse(
                f"another foedus process is writing to {self.name}", hint="stop the servers that use this database"
            ) from None

    @contextmanager
    def allow_long_statements(self) -> Iterator[None]:
        self.connection.set_timeout(max(_MIGRATION_SECONDS, self.address.timeout_seconds))
        yield
        self.connection.set_timeout(self.address.timeout_seconds)

    def check_grants(self) -> None:
        try:
            require_grants(self.connection, self.name)
        except psycopg.Error as error:
            raise self.translate(error, "checking the user's grants") from error

    def set_url(self, url: str) -> None:
        self.address = parse_url(url)

    def open_reader(self) -> PostgresBackend:
        return PostgresBackend(self.address, read_only=True)

    def open_log(self, write_lock: AbstractContextManager[object]) -> PostgresLog:  # noqa: ARG002
        barrier = connect(self.address)
        try:
            return PostgresLog(self.connection, barrier, VERSION_TABLE)
        except BaseException:
            barrier.close()
            raise

    def close(self) -> None:
        self._ended = True
        self.connection.close()

    def _configure(self) -> None:
        if self.read_only:
            self.connection.execute("SET default_transaction_read_only = on")
            return
        self.check_grants()
        # A plan that was prepared while a table was small must not scan the table once it has grown.
        self.connection.execute("SET enable_seqscan = off")
        if not is_fsync_enabled():
            self.connection.execute("SET synchronous_commit = off")
        elif self.connection.execute("SHOW synchronous_commit").fetchall() == [("off",)]:
            self.connection.execute("SET synchronous_commit = on")

    def _enqueue(self, statement: _Statement) -> None:
        self._queue.append(statement)
        self._num_queued += len(statement.batch)
        if not self._in_transaction or self._num_queued >= _MAX_QUEUED_ROWS:
            self.send_queue()

    def _send_pipeline(self, queue: Sequence[_Statement]) -> None:
        errors = []  # an error that left the pipeline's block would make psycopg log the later ones
        try:
            with self.connection.pipeline():
                try:
                    for statement in queue:
                        statement.send()
                except psycopg.Error as error:
                    errors.append(error)
        except psycopg.Error as error:
            errors.append(error)
        if errors:
            raise errors[0]

    def _give_up(self, error: DatabaseUnavailable) -> DatabaseUnavailable:
        is_first = not self._ended
        self.close()
        if is_first and self.on_lost is not None:
            self.on_lost(error)
        return error


class _Row(tuple[Any, ...]):
    __slots__ = ()
    positions: ClassVar[dict[str, int]]

    def __getitem__(self, key: Any, /) -> Any:
        return tuple.__getitem__(self, self.positions[key] if type(key) is str else key)

    def keys(self) -> list[str]:
        return list(self.positions)


def encode_values(values: Sequence[object]) -> list[object]:
    """Convert a statement's parameters. As in SQLite, an enum or a bool is its value, and NaN is NULL."""
    return [_encode(value) for value in values]


def decode_rows(cursor: psycopg.RawCursor[Any]) -> list[Row]:
    """Return the rows of a finished statement."""
    result = cursor.pgresult
    if result is None or not result.ntuples:
        return []
    row_type = _make_row_type(tuple(map(result.fname, range(result.nfields))))
    return [row_type(map(_decode, row)) for row in cursor.fetchall()]


def _encode(value: object) -> object:
    if isinstance(value, str):
        text = str.__str__(value)
        if _ESCAPE in text or "\0" in text:
            text = text.replace(_ESCAPE, _ESCAPED_ESCAPE).replace("\0", _ESCAPED_NUL)
        return text if text.isascii() else replace_surrogates(text)
    if isinstance(value, int):
        if not -(1 << 63) <= value < 1 << 63:
            raise OverflowError("Python int too large to convert to BIGINT")
        return Int8(value)
    if isinstance(value, float):
        return None if math.isnan(value) else float(value)
    return value


def _decode(value: object) -> object:
    if type(value) is str:
        return value.replace(_ESCAPED_NUL, "\0").replace(_ESCAPED_ESCAPE, _ESCAPE) if _ESCAPE in value else value
    if type(value) is Decimal:  # the type of sum() and avg() over integers
        return int(value) if value.as_tuple().exponent == 0 else float(value)
    return int(value) if type(value) is bool else value


@lru_cache(maxsize=256)
def _make_row_type(names: tuple[bytes | None, ...]) -> type[_Row]:
    positions: dict[str, int] = {}
    for position, name in enumerate(names):
        positions.setdefault((name or b"").decode(), position)
    return type("Row", (_Row,), {"__slots__": (), "positions": positions})
