"""Connections to PostgreSQL: URLs, credentials, the single writer, round trips, and a database that fails."""

import os
import signal
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.parse import quote

import pytest
from foedus.errors import ConfigError, DatabaseInUse, DatabaseUnavailable, StoreError
from foedus.server.config import ServerConfig, ServerHome
from foedus.server.storage.audit_log import append_event, verify_audit_log
from foedus.server.storage.database import Store, open_store
from foedus.server.storage.database.postgres import PostgresBackend
from foedus.server.storage.database.postgres_connection import connect
from foedus.server.storage.database.schema import VERSION
from services import Postgres, reserve_port

SECRET = "7f3a"  # a part of every password in this module


def open_url(url, **options):
    config = ServerConfig(federation="hearts", address="127.0.0.1:1", database=url)
    return closing(open_store(ServerHome(Path("/nonexistent")), config, **options))


def log(store, name="a"):
    with store.transaction("logging") as db:
        append_event(db, 0.0, name, {})


def assert_refused(url, kind, match):
    with pytest.raises(kind, match=match) as caught, open_url(url):
        pass
    assert caught.value.hint
    assert SECRET not in "".join([caught.value.hint, *traceback.format_exception(caught.value)])


@pytest.mark.parametrize(
    ("url", "problem"),
    [
        ("host=127.0.0.1 password=7f3a", "cannot be parsed"),
        ("postgresql://foedus:x7f3a/foedus", "cannot be parsed"),
        ("postgresql://foedus:7f3a@127.0.0.1:1/foedus?timeout=soon", "cannot be parsed"),
        ("postgresql://foedus:7f3a@127.0.0.1:1/foedus?timeout=0", "timeout"),
        ("postgresql://foedus:x@7f3a@127.0.0.1:1/foedus", "more than one @"),
        ("postgresql://foedus:7f3a@127.0.0.1:1", "names no database"),
        ("mysql://foedus:7f3a@127.0.0.1:1/foedus", "does not start with"),
    ],
)
def test_a_malformed_url_is_refused(url, problem):
    assert_refused(url, ConfigError, problem)


def test_connection_errors_name_their_cause(postgres, shared_database):
    url = shared_database[0]
    assert_refused(url.replace(SECRET, f"{SECRET}-wrong"), ConfigError, "password authentication failed")
    assert_refused(f"{url}_missing", ConfigError, 'database "test.*_missing" does not exist')
    assert_refused(f"{url}?sslmode=require", ConfigError, "does not support SSL")
    assert_refused(f"{url}?sslmode=yes", ConfigError, "sslmode")
    assert_refused(f"{url}?colour=red", ConfigError, "colour")
    with ExitStack() as stack:
        closed = url.replace(f":{postgres.port}/", f":{reserve_port(stack)}/")
        assert_refused(closed, DatabaseUnavailable, "Connection refused")


@pytest.mark.slow
def test_an_unsuitable_database_is_refused(postgres):
    for encoding in ("LATIN1", "SQL_ASCII"):
        assert_refused(postgres.create_database(f"ENCODING '{encoding}' LOCALE 'C'"), ConfigError, encoding)
    url = postgres.create_database()
    name = url.rpartition("/")[2]
    postgres.execute(f"ALTER DATABASE {name} OWNER TO admin")
    postgres.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC", name)
    assert_refused(url, ConfigError, "permission denied for schema")
    postgres.execute(f"ALTER DATABASE {name} SET default_transaction_read_only = on")
    assert_refused(url, DatabaseUnavailable, "read-only")


def test_a_password_may_have_special_characters(postgres, shared_database):
    password = f"@:/?#% é+{SECRET}"
    postgres.execute(f"CREATE ROLE special LOGIN PASSWORD '{password}'")
    url = shared_database[0].replace(f"{postgres.USER}:{postgres.PASSWORD}", f"special:{quote(password, safe='')}")
    with open_url(url.replace("postgresql:", "postgres:"), read_only=True) as store:
        assert store.query("SELECT current_user")[0][0] == "special"
        assert SECRET not in f"{store.backend.name} {store.backend.address} {store.backend.connection}"


def test_an_error_does_not_quote_a_row(postgres_store, caplog):
    def fail():
        with postgres_store.transaction("storing a seed") as db:
            db.executemany("INSERT INTO noise_secrets VALUES ('run', NULL, $1)", [(bytes.fromhex(SECRET),)] * 3)

    with pytest.raises(StoreError, match="not-null") as caught:
        fail()
    assert SECRET not in "".join(traceback.format_exception(caught.value))
    assert not caplog.records


def test_a_transaction_without_reads_takes_one_round_trip(postgres_store, tmp_path):
    libpq = postgres_store.backend.connection.pgconn
    with (tmp_path / "trace").open("w") as file:
        libpq.trace(file.fileno())
        with postgres_store.transaction("writing") as db:
            db.executemany("INSERT INTO rosters VALUES ($1, $2, NULL, NULL)", [(version, b"") for version in range(50)])
            db.execute("DELETE FROM rosters WHERE version = 0")
        libpq.untrace()
    assert (tmp_path / "trace").read_text().count("\tSync") == 1


@pytest.mark.slow
def test_servers_that_start_together_create_one_schema_and_one_writes(database_url):
    def open_writer(backend):
        try:
            return Store(backend)
        except DatabaseInUse:
            return None

    with open_url(database_url, read_only=True) as reader:
        assert (reader.read_version(), reader.list_tables()) == (0, [])
        with ThreadPoolExecutor(4) as pool:
            (writer,) = filter(None, pool.map(open_writer, [PostgresBackend(database_url) for _ in range(4)]))
        log(writer)
        writer.close()
        assert (reader.read_version(), verify_audit_log(reader)[0]) == (VERSION, 1)
    with open_url(database_url) as successor:
        log(successor)


def test_a_terminated_session_is_reported_once_and_never_reconnects(postgres, postgres_store):
    lost = []
    postgres_store.backend.on_lost = lost.append
    postgres.execute(f"SELECT pg_terminate_backend({postgres_store.backend.connection.info.backend_pid}, 10000)")
    for action in (log, log, verify_audit_log):
        with pytest.raises(DatabaseUnavailable, match="lost the connection to postgresql://127"):
            action(postgres_store)
    assert [type(error) for error in lost] == [DatabaseUnavailable]


@pytest.mark.slow
@pytest.mark.parametrize("action", [log, verify_audit_log])
def test_a_frozen_database_ends_the_wait(database_url, action):
    with open_url(database_url) as store:
        store.backend.connection.set_timeout(0.3)
        pid = store.backend.connection.info.backend_pid
        os.kill(pid, signal.SIGSTOP)
        try:
            with pytest.raises(DatabaseUnavailable, match=r"no response for 0\.6 seconds"):
                action(store)
        finally:
            os.kill(pid, signal.SIGCONT)


@pytest.mark.slow
def test_a_lock_wait_ends_at_the_timeout_of_the_url(database_url):
    with open_url(f"{database_url}?timeout=3") as store, connect(database_url) as other, other.transaction():
        other.execute("LOCK TABLE events")
        with pytest.raises(DatabaseUnavailable, match="statement timeout"):
            log(store)


@pytest.mark.slow
def test_commits_survive_a_crash_even_if_the_database_defaults_to_asynchronous_commits():
    with Postgres("synchronous_commit=off", "wal_writer_delay=10s") as server:
        url = server.create_database()
        with open_url(url) as store:
            for _ in range(20):
                log(store)
            server.restart("immediate")
            with pytest.raises(DatabaseUnavailable):
                log(store)
        with open_url(url) as store:
            assert verify_audit_log(store)[0] == 20


@pytest.mark.slow
def test_sqlite_needs_no_extra_and_postgres_names_its_extra(tmp_path):
    program = """
import sys
from pathlib import Path
import foedus.server.app
from foedus.server.config import ServerConfig, ServerHome
from foedus.server.storage.database import open_store

home, config = ServerHome(Path(sys.argv[1])), {"federation": "hearts", "address": "127.0.0.1:1"}
home.database.parent.mkdir()
open_store(home, ServerConfig(**config)).close()
assert "psycopg" not in sys.modules
sys.modules["psycopg"] = None
open_store(home, ServerConfig(**config, database="postgresql://127.0.0.1:1/foedus"))
"""
    result = subprocess.run([sys.executable, "-c", program, tmp_path], capture_output=True, text=True, check=False)
    assert "pip install 'foedus[postgres]'" in result.stderr
