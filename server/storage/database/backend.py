"""Interface between ``Store`` and a database back end."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Protocol

from ....errors import SchemaTooNew, StoreError
from ..durability.group_commit import WriteAheadLog
from .schema import VERSION

_SURROGATE = re.compile("[\ud800-\udfff]")


class Row(Protocol):
    """A result row, indexed by position or column name. Values are None, int, float, str or bytes."""

    def __getitem__(self, key: int | str, /) -> Any: ...

    def __iter__(self) -> Iterator[Any]: ...

    def __len__(self) -> int: ...

    def keys(self) -> list[str]:
        """Return the column names."""


class Cursor(Protocol):
    """Result of a statement. Read it before its transaction ends."""

    @property
    def rowcount(self) -> int:
        """Number of rows that an INSERT, UPDATE or DELETE has changed."""

    def __iter__(self) -> Iterator[Row]: ...

    def fetchone(self) -> Row | None:
        """Return the next row, if any."""

    def fetchall(self) -> list[Row]:
        """Return the remaining rows."""


class Backend(ABC):
    """One connection to a database. It never reconnects, and only ``open_reader`` is thread-safe.

    Attributes:
        name: The database's path or URL, without credentials.
        read_only: Whether the connection refuses to write.
        dialect, engine_url: SQLAlchemy's names for the kind of database, and for that with its driver.
        connection: The driver's connection.
        driver_error: Base class of the errors that ``translate`` converts.
        on_lost: Called once when the connection is lost, just before the error is raised.
    """

    name: str
    read_only: bool
    dialect: str
    engine_url: str
    connection: Any
    driver_error: type[Exception]
    on_lost: Callable[[StoreError], object] | None = None

    @abstractmethod
    def execute(self, sql: str, values: Sequence[object] = (), /) -> Cursor:
        """Run a statement in the database's own SQL."""

    @abstractmethod
    def executemany(self, sql: str, rows: Iterable[Sequence[object]], /) -> None:
        """Run a statement once for each row of values."""

    @abstractmethod
    def begin(self) -> None:
        """Start a transaction. If the connection is read-only, all of its statements see the same state."""

    @abstractmethod
    def commit(self) -> None:
        """Commit the transaction."""

    @abstractmethod
    def rollback(self) -> None:
        """Roll back the transaction, if it is still open."""

    @abstractmethod
    def translate(self, error: Exception, action: str) -> Exception:
        """Convert a driver error into a StoreError whose message starts with ``action``."""

    @abstractmethod
    def read_version(self) -> int:
        """Return the version of the schema, which is 0 for an empty database."""

    @abstractmethod
    def write_version(self, version: int) -> None:
        """Record the version of the schema, in the transaction that changes it."""

    @abstractmethod
    def list_tables(self) -> list[str]:
        """Return the sorted names of the existing tables, including those of other applications."""

    @abstractmethod
    def open_reader(self) -> Backend:
        """Open another, read-only connection to the database, for use in the calling thread."""

    def lock(self) -> None:  # noqa: B027  (the home's lock covers its file)
        """Become the database's only writer until the session ends, or raise DatabaseInUse. The call is idempotent."""

    def allow_long_statements(self) -> AbstractContextManager[None]:
        """Return a context in which a statement may take as long as a migration needs."""
        return nullcontext()

    def check_grants(self) -> None:  # noqa: B027  (a file has no roles)
        """Raise ConfigError unless the user may do all that an active server does."""

    def set_url(self, url: str) -> None:  # noqa: B027  (a file has no credentials)
        """Use another URL of the same database for the connections that this one opens."""

    @abstractmethod
    def open_log(self, write_lock: AbstractContextManager[object]) -> WriteAheadLog:
        """Stop commits from waiting for the disk, and return the log that syncs them.

        The caller holds ``write_lock`` during each transaction.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the connection. The call is idempotent."""

    def check_version(self) -> int:
        """Return the schema version, or raise SchemaTooNew if a later release wrote it."""
        if (version := self.read_version()) > VERSION:
            raise SchemaTooNew(
                f"{self.name} has schema version {version}, but this foedus supports up to {VERSION}",
                hint="start the foedus version that wrote it, or a newer one",
            )
        return version


def replace_surrogates(text: str) -> str:
    """Replace lone surrogates, which UTF-8 cannot encode, with U+FFFD."""
    return _SURROGATE.sub("\ufffd", text)
