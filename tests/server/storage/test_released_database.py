"""A database written by release 0.1.0 passes through every later migration."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from foedus.core.clock import ManualClock
from foedus.privacy.secagg.parameters.descriptor import SessionDescriptor
from foedus.server.storage.audit_log import verify_audit_log
from foedus.server.storage.database import Store
from foedus.server.storage.database.schema import VERSION
from foedus.server.storage.participations import ParticipationRecords
from foedus.server.storage.queries import QueryRecords
from foedus.server.storage.runs import RunRecords


def read_table(query, table):
    return [dict(row) for row in query(f"SELECT * FROM {table} ORDER BY rowid")]  # noqa: S608


@pytest.mark.sqlite
def test_released_database_keeps_its_rows_and_their_meaning(tmp_path):
    path, clock = tmp_path / "foedus.db", ManualClock()
    with closing(sqlite3.connect(path)) as db:
        db.row_factory = sqlite3.Row
        db.executescript(Path(__file__).with_name("release_0_1_0.sql").read_text(encoding="utf-8"))
        tables = db.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        before = {table: read_table(db.execute, table) for (table,) in tables}

    with closing(Store(path)) as store:
        assert store.read_version() == VERSION
        for table, rows in before.items():
            for old, new in zip(rows, read_table(store.query, table), strict=True):
                assert old.items() <= new.items()
        assert verify_audit_log(store)[0] == len(before["events"])

        finished, running = (RunRecords(store, clock).find(row["id"]) for row in before["runs"])
        assert (finished.state, running.state) == ("finished", "running")
        stored = json.loads(before["runs"][1]["plan_json"])["secure"]
        assert (running.plan_json, "before 0.7.0" in running.retired) == (before["runs"][1]["plan_json"], True)
        current = running.plan.secure.model_dump()
        assert all(
            current[key] == value for key, value in stored.items() if key not in running.plan.secure.retired_keys
        )
        assert running.plan.secure.explicit_clip_norm == stored["clip_norm"]

        (query,) = QueryRecords(store, clock).recent(2)
        assert query.query.model_dump_json() == before["queries"][0]["query_json"]
        assert query.answers is not None
        descriptor = before["secure_sessions"][-1]["descriptor"]
        assert SessionDescriptor.from_bytes(descriptor).to_bytes() == descriptor

        records = ParticipationRecords(store, clock)
        ((work, sites),) = records.find_masked_cohorts(finished.initial_sha256, except_run="").items()
        assert (len(sites), records.find_allowing_repeats(work)) == (4, set())
