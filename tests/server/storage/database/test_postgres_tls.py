"""The default ``sslmode`` of a connection to PostgreSQL."""

import os

import psycopg
import pytest
from foedus.errors import ConfigError, DatabaseUnavailable
from foedus.server.storage.database.postgres_connection import BoundedConnection, connect


@pytest.fixture(autouse=True)
def no_variables(monkeypatch):
    for name in [name for name in os.environ if name.startswith("PG")]:
        monkeypatch.delenv(name)


@pytest.fixture
def read_mode(monkeypatch):
    """Return a function that gives the ``sslmode`` that a URL passes to libpq. Nothing connects."""

    def record(**parameters):
        modes.append(parameters.get("sslmode"))
        raise psycopg.OperationalError

    def read(rest):
        with pytest.raises(DatabaseUnavailable):
            connect(f"postgresql://{rest}")
        return modes.pop()

    modes = []
    monkeypatch.setattr(BoundedConnection, "connect", record)
    return read


@pytest.mark.parametrize(
    ("rest", "variables", "mode"),
    [
        ("db.invalid/fed", {}, "verify-full"),
        ("localhost,db.invalid/fed", {}, "verify-full"),
        ("localhost.invalid/fed", {}, "verify-full"),
        ("localhost/fed?hostaddr=192.0.2.1", {}, "verify-full"),
        ("/fed?service=fed", {}, "verify-full"),
        ("/fed", {"PGHOST": "db.invalid"}, "verify-full"),
        ("/fed", {"PGHOSTADDR": "192.0.2.1"}, "verify-full"),
        ("db.invalid/fed?sslmode=require", {}, "require"),
        ("db.invalid/fed", {"PGSSLMODE": "prefer"}, None),
        ("localhost,127.0.0.1,[::1]/fed", {"PGHOST": "db.invalid"}, None),
        ("%2Frun%2Fpostgresql/fed", {}, None),
        ("/fed", {}, None),
    ],
)
def test_another_machine_is_verified_unless_a_mode_is_stated(read_mode, monkeypatch, rest, variables, mode):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert read_mode(rest) == mode


@pytest.mark.parametrize(("line", "mode"), [("", "verify-full"), ("sslmode=require", None)])
def test_the_service_file_of_the_environment_counts(read_mode, monkeypatch, tmp_path, line, mode):
    (tmp_path / "services").write_text(f"[fed]\nhost=db.invalid\n{line}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    monkeypatch.setenv("PGSERVICE", "fed")
    assert read_mode("/fed") == mode


def test_a_real_database_without_tls_is_refused(shared_database, monkeypatch):
    url = shared_database[0].replace("127.0.0.1", "127.1")  # loopback, in a spelling that foedus takes for a name
    with pytest.raises(ConfigError, match="does not support SSL") as caught:
        connect(url)
    assert "sslrootcert" in caught.value.hint
    monkeypatch.setenv("PGSSLMODE", "prefer")
    connect(url).close()
