"""Empty stores on both back ends. The tests share one PostgreSQL database, because creating one is slow."""

from contextlib import closing

import pytest
from foedus.server.storage.database import Store
from foedus.server.storage.database.postgres import PostgresBackend
from foedus.server.storage.database.schema import METADATA
from foedus.server.storage.database.sqlite import SQLiteBackend


@pytest.fixture(scope="session")
def shared_database(postgres):
    emptying = "; ".join(str(table.delete()) for table in reversed(METADATA.sorted_tables))
    return postgres.create_database(), emptying


@pytest.fixture
def postgres_store(shared_database):
    url, emptying = shared_database
    with closing(Store(PostgresBackend(url))) as store:
        store.backend.connection.execute(emptying)
        yield store


@pytest.fixture
def sqlite_store(tmp_path):
    with closing(Store(tmp_path / "foedus.db")) as store:
        yield store


@pytest.fixture(params=["sqlite", "postgres"])
def connect(request, tmp_path):
    """Return a function that connects to one new, empty database."""
    if request.param == "sqlite":
        return lambda: SQLiteBackend(tmp_path / "foedus.db")
    url = request.getfixturevalue("database_url")
    return lambda: PostgresBackend(url)
