"""Give a stopped server a long history, as copies of a finished run."""

from __future__ import annotations

import hashlib
import json
import secrets
from contextlib import closing

from foedus.core.files import disable_fsync
from foedus.server.config import ServerHome
from foedus.server.storage.audit_log import append_event
from foedus.server.storage.database import Store
from foedus.server.storage.database.schema import EVENTS, METADATA, RUNS


def copy_run(home: ServerHome, run: str, count: int) -> None:
    """Add copies of a run's rows and audit log entries. Each has its own digests, and small files for its models."""
    with disable_fsync(), closing(Store(home.database)) as store:
        tables = [table for table in METADATA.sorted_tables if table is RUNS or "run" in table.primary_key.columns]
        rows = [
            (one, dict(row)) for one in tables for row in store.select(one, **{"id" if one is RUNS else "run": run})
        ]
        events = [event for event in store.select(EVENTS) if run in event["fields"]]
        digests = {value for _, row in rows for key, value in row.items() if key.endswith("sha256") and value}
        stored = digests & {path.name for path in home.blobs.iterdir()}
        for _ in range(count):
            copy = secrets.token_hex(6)
            renamed = {run: copy} | {old: hashlib.sha256(f"{copy}{old}".encode()).hexdigest() for old in digests}
            with store.transaction("copying a run") as db:
                for table, row in rows:
                    db.insert(table, **{key: renamed.get(value, value) for key, value in row.items()})
                for event in events:
                    fields = json.loads(event["fields"].replace(run, copy))
                    append_event(db, event["unix_seconds"], event["name"], fields)
            for old in stored:
                (home.blobs / renamed[old]).write_text(f"{copy}{old}")
