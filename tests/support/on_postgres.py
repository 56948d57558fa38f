"""Pytest plugin whose option ``--database=postgres`` runs the stores of the test process on PostgreSQL.

A store that is opened for writing gets a new database with the rows of its SQLite file, and writes them back when it
closes, and before the file is read or its home is copied. Most tests therefore work unchanged; those marked ``sqlite``
are skipped. Child processes use SQLite.
"""

import itertools
import re
import shutil
import sqlite3
import sys
from contextlib import closing

import pytest


def number_parameters(sql):
    """Write the parameters ``?`` and ``?1`` of a test's SQL as ``$1``, as PostgreSQL expects them."""
    numbers = itertools.count(1)
    return re.sub(r"'[^']*'|\?(\d*)", lambda m: m[0] if m[1] is None else f"${m[1] or next(numbers)}", sql)


def accept_question_marks(patch):
    """Let PostgreSQL run the SQL that tests have written for SQLite."""
    from foedus.server.storage.database.postgres import PostgresBackend

    def wrap(method):
        return lambda backend, sql, *values: method(backend, number_parameters(sql) if "?" in sql else sql, *values)

    for name in ("execute", "executemany"):
        patch.setattr(PostgresBackend, name, wrap(getattr(PostgresBackend, name)))


@pytest.fixture(autouse=True)
def question_marks():
    """Apply ``accept_question_marks`` wherever a test may use PostgreSQL."""
    with pytest.MonkeyPatch.context() as patch:
        if "foedus.server.storage.database.postgres" in sys.modules:
            accept_question_marks(patch)
        yield


def pytest_addoption(parser):
    parser.addoption(
        "--database", choices=("sqlite", "postgres"), default="sqlite", help="back end of in-process servers"
    )


def pytest_configure(config):
    config.addinivalue_line("markers", "sqlite: depends on SQLite itself, and is skipped with --database=postgres")
    if config.getoption("database") == "postgres":
        config.pluginmanager.register(Redirection())


class Redirection:
    num_databases = 0

    def pytest_runtest_setup(self, item):
        if item.get_closest_marker("sqlite"):
            pytest.skip("needs SQLite")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtestloop(self):
        from foedus.server.storage.database import Store, store
        from foedus.server.storage.database.postgres import PostgresBackend
        from foedus.server.storage.database.sqlite import SQLiteBackend
        from foedus.server.storage.database.transfer import copy_tables
        from services import Postgres

        backends = {}  # of the open stores, by path

        class Redirected(PostgresBackend):
            def __init__(self, path):
                url = server.create_database()
                if path.exists():
                    with closing(Store(SQLiteBackend(path))) as source, closing(Store(PostgresBackend(url))) as target:
                        copy_tables(source, target)
                super().__init__(url)
                self.path, self.url, backends[path] = path, url, self

            def close(self):
                super().close()
                if backends.get(self.path) is self:
                    del backends[self.path]
                    if self.path.parent.exists():
                        self.write_back()
                    server.execute(f"DROP DATABASE {self.url.rpartition('/')[2]} WITH (FORCE)")

            def write_back(self):
                for file in self.path.parent.glob(f"{self.path.name}*"):
                    file.unlink()
                with closing(Store(self.open_reader())) as source, closing(Store(SQLiteBackend(self.path))) as target:
                    copy_tables(source, target)

        def open_file(path, *, read_only=False):
            if path in backends:
                return PostgresBackend(backends[path].url, read_only=read_only)
            if read_only:
                return SQLiteBackend(path, read_only=True)
            self.num_databases += 1
            return Redirected(path)

        def after_writing_back(function):
            def wrapper(source, *args, **options):
                for path in list(backends):
                    if str(path) in str(source) or source == path.parents[1]:
                        backend = backends.pop(path)  # writing back opens the file too
                        backend.write_back()
                        backends[path] = backend
                return function(source, *args, **options)

            return wrapper

        with Postgres("fsync=off") as server, pytest.MonkeyPatch.context() as patch:
            accept_question_marks(patch)
            patch.setattr(store, "SQLiteBackend", open_file)
            patch.setattr(sqlite3, "connect", after_writing_back(sqlite3.connect))
            patch.setattr(shutil, "copytree", after_writing_back(shutil.copytree))
            return (yield)

    def pytest_terminal_summary(self, terminalreporter):
        terminalreporter.write_line(f"{self.num_databases} stores ran on PostgreSQL")
