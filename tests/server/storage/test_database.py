"""The server database: atomic transactions, schema migration on opening, and a tamper-evident audit log."""

from __future__ import annotations

import sqlite3

import pytest
from foedus.core.clock import ManualClock
from foedus.errors import Corrupt, SchemaTooNew, StoreError
from foedus.server.storage.audit_log import append_event, verify_audit_log
from foedus.server.storage.database import Store
from foedus.server.storage.database.schema import VERSION

pytestmark = pytest.mark.sqlite


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path / "foedus.db")
    yield store
    store.close()


def add(store, *names):
    for name in names:
        with store.transaction("noting") as db:
            append_event(db, ManualClock().now(), name, {"site": name, "n": 1})


def test_a_new_file_has_the_newest_schema(store):
    assert store.query("PRAGMA user_version")[0][0] == VERSION
    assert store.query("PRAGMA journal_mode")[0][0] == "wal"
    assert store.query("PRAGMA synchronous")[0][0] == 2


def test_opening_again_keeps_what_is_there(tmp_path):
    first = Store(tmp_path / "foedus.db")
    add(first, "a")
    first.close()
    second = Store(tmp_path / "foedus.db")
    assert verify_audit_log(second)[0] == 1
    second.close()


def test_a_newer_file_is_refused_and_left_alone(tmp_path):
    path = tmp_path / "foedus.db"
    Store(path).close()
    with sqlite3.connect(path) as db:
        db.execute(f"PRAGMA user_version = {VERSION + 1}")
    db.close()
    with pytest.raises(SchemaTooNew, match=f"version {VERSION + 1}") as caught:
        Store(path)
    assert caught.value.hint


def test_what_is_no_database_is_corrupt(tmp_path):
    path = tmp_path / "foedus.db"
    path.write_bytes(b"this is no database, and long enough to be looked at " * 100)
    with pytest.raises(Corrupt, match="opening the database"):
        Store(path)


def test_a_transaction_that_fails_leaves_nothing(store):
    def failing(sql):
        with store.transaction("failing") as db:
            append_event(db, 0.0, "never", {})
            db.execute(sql)
            raise RuntimeError

    with pytest.raises(RuntimeError):
        failing("SELECT 1")
    with pytest.raises(StoreError, match="failing: no such table"):
        failing("INSERT INTO nowhere VALUES (1)")
    assert store.query("SELECT * FROM events") == []
    add(store, "afterwards")
    assert verify_audit_log(store)[0] == 1


@pytest.mark.adversarial
@pytest.mark.parametrize(
    "tampering",
    [
        "UPDATE events SET name = 'b2' WHERE seq = 2",
        "UPDATE events SET fields = replace(fields, '1', '2') WHERE seq = 2",
        "UPDATE events SET unix_seconds = unix_seconds + 1 WHERE seq = 2",
        "UPDATE events SET digest = substr(digest, 2) || 'x' WHERE seq = 3",
        "DELETE FROM events WHERE seq = 2",
        "DELETE FROM events WHERE seq = 1",
        "INSERT INTO events SELECT 9, unix_seconds, name, fields, digest FROM events WHERE seq = 1",
        "UPDATE events SET seq = 99 WHERE seq = 1",
    ],
)
def test_audit_log_tampering_is_detected(store, tampering):
    add(store, "a", "b", "c")
    count, head = verify_audit_log(store)
    assert (count, len(head)) == (3, 64)
    with store.transaction("tampering") as db:
        db.execute(tampering)
    with pytest.raises(Corrupt, match="breaks the hash chain"):
        verify_audit_log(store)


def test_audit_log_truncation_is_detected(store):
    """The chain alone cannot show it; whoever keeps the head somewhere else sees it."""
    add(store, "a", "b")
    head = verify_audit_log(store)
    with store.transaction("cutting") as db:
        db.execute("DELETE FROM events WHERE seq = 2")
    assert verify_audit_log(store) != head
    with pytest.raises(Corrupt, match="none of the audit log's 1 entries has the digest"):
        verify_audit_log(store, noted=head[1])


def test_a_digest_that_was_noted_is_found_again(store):
    add(store, "a")
    _, noted = verify_audit_log(store)
    add(store, "b")
    assert verify_audit_log(store, noted)[0] == 2


def test_a_reader_beside_the_server_cannot_write(store):
    add(store, "a")
    reader = Store(store.path, read_only=True)
    assert verify_audit_log(reader) == verify_audit_log(store)
    add(store, "b")
    assert verify_audit_log(reader)[0] == 2
    with pytest.raises(StoreError, match="readonly"):
        add(reader, "c")
    reader.close()
