"""Durable secure aggregation state, so that a restarted site never answers a message in two different ways.

States contain secrets: the folder is owner-only, and erased data are overwritten.

Tables: ``sums`` has each round's protocol state, ``trainings`` the models that sent updates started from, ``spent`` the
answers that ``list_answers`` returns, and ``rosters`` the versions seen of the signed roster. For committee rounds,
``contributions`` has the models that sent updates started from, and ``recipients`` the candidates that were given
shares. For analysis queries, ``steps`` has the request of each step, and ``analysed`` the digest of the records. For
exact queries, ``scopes`` has the table and columns that each reads, and ``cohorts`` the sites in each result by scope.
``sketches`` has the sketch of the records of exact analyses, and what the review says about them. ``answered`` has the
cohorts that were stored without a scope, and ``groups`` is unused.
"""

from __future__ import annotations

import json
import sqlite3
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from pydantic import TypeAdapter

from ...core.files import private_folder
from ...errors import SchemaTooNew, StaleRound
from ...privacy.events import Event, event_from_json
from ...privacy.queries.differencing import ANY_DATA, Cohort, find_exposed_cohort
from ...privacy.queries.overlap import QuerySketch
from ...privacy.secagg.client.model_reuse import ModelUse, find_fixed_cohort
from ...privacy.secagg.client.state import SiteState, deserialise_state, serialise_state
from ...privacy.secagg.crypto.encoding import SITE_ID_BYTES
from ...privacy.secrets import Secret
from ...protos.messages import Work
from .database import database_errors, transaction

MAX_SKETCHES: Final = 200  # of earlier queries, with which a new one is compared
_SKETCH: Final = TypeAdapter(QuerySketch)
_MIGRATIONS: Final = (
    """
CREATE TABLE IF NOT EXISTS sums (
    run TEXT NOT NULL,
    round INTEGER NOT NULL,
    model_sha256 TEXT NOT NULL,
    masked INTEGER NOT NULL,
    roster_version INTEGER NOT NULL,
    state TEXT NOT NULL,
    PRIMARY KEY (run, round)
) STRICT;
CREATE INDEX IF NOT EXISTS sums_by_model ON sums (model_sha256);
CREATE TABLE IF NOT EXISTS groups (run TEXT PRIMARY KEY, participants BLOB NOT NULL) STRICT;
CREATE TABLE IF NOT EXISTS answered (cohort BLOB PRIMARY KEY) STRICT;
CREATE TABLE IF NOT EXISTS spent (sid BLOB PRIMARY KEY, event TEXT NOT NULL) STRICT;
""",
    """
CREATE TABLE trainings (
    run TEXT NOT NULL,
    round INTEGER NOT NULL,
    attempt INTEGER NOT NULL,
    model_sha256 TEXT NOT NULL,
    colluders INTEGER NOT NULL,
    summed BLOB,
    PRIMARY KEY (run, round, attempt)
) STRICT;
CREATE INDEX trainings_by_model ON trainings (model_sha256);
INSERT INTO trainings SELECT run, round, 1, model_sha256, 0, NULL FROM sums WHERE masked;
DROP INDEX sums_by_model;
ALTER TABLE sums DROP COLUMN model_sha256;
ALTER TABLE sums DROP COLUMN masked;
UPDATE sums SET state = '';
""",
    """
CREATE TABLE rosters (version INTEGER PRIMARY KEY) STRICT;
INSERT INTO rosters SELECT DISTINCT roster_version FROM sums;
ALTER TABLE sums DROP COLUMN roster_version;
""",
    # These rows list the sum that this site acknowledged, but other sites may have unmasked a different one.
    "UPDATE trainings SET summed = NULL;",
)
SCHEMA_VERSION: Final = len(_MIGRATIONS)
# These tables have no schema version.
_UNVERSIONED_TABLES: Final = """
CREATE TABLE IF NOT EXISTS contributions (
    model_sha256 TEXT NOT NULL,
    run TEXT NOT NULL,
    round INTEGER NOT NULL,
    PRIMARY KEY (model_sha256, run, round)
) STRICT;
CREATE TABLE IF NOT EXISTS recipients (
    run TEXT NOT NULL,
    round INTEGER NOT NULL,
    stage INTEGER NOT NULL,
    candidate BLOB NOT NULL,
    PRIMARY KEY (run, round, stage, candidate)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS steps (
    run TEXT NOT NULL,
    round INTEGER NOT NULL,
    analysis INTEGER NOT NULL,
    number INTEGER NOT NULL,
    query_digest BLOB NOT NULL,
    PRIMARY KEY (run, round),
    UNIQUE (run, analysis, number)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS analysed (
    run TEXT PRIMARY KEY,
    records_sha256 TEXT NOT NULL,
    sent_exact INTEGER NOT NULL DEFAULT 0
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS answered (cohort BLOB PRIMARY KEY) STRICT;
CREATE TABLE IF NOT EXISTS scopes (
    run TEXT NOT NULL,
    scope TEXT NOT NULL,
    PRIMARY KEY (run, scope)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS cohorts (
    cohort BLOB NOT NULL,
    scope TEXT NOT NULL,
    PRIMARY KEY (cohort, scope)
) STRICT, WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS sketches (
    run TEXT PRIMARY KEY,
    scope TEXT NOT NULL,
    sketch BLOB NOT NULL,
    findings TEXT NOT NULL
) STRICT;
"""
# A cohort that was stored without a scope counts for all data.
_ADOPT_COHORTS: Final = (
    "INSERT INTO cohorts SELECT cohort, ? FROM answered WHERE cohort NOT IN (SELECT cohort FROM cohorts)"
)


@dataclass(slots=True)
class SecAggStore:
    """A thread-safe SQLite store of one site's protocol states."""

    _path: Path
    _db: sqlite3.Connection
    _is_trial: Callable[[str], bool]
    _lock: threading.Lock = field(default_factory=threading.Lock)
    # The last state written, with its text. Parsing takes time in proportion to the sites, for every message.
    _written: tuple[str, SiteState] | None = field(default=None, repr=False)

    @staticmethod
    def open(folder: Path, is_trial: Callable[[str], bool] = lambda _run: False) -> SecAggStore:
        """Open or create the store. The update of a run that ``is_trial`` does not use up its model.

        Raises:
            SchemaTooNew: a newer foedus wrote it.
            StoreError: it cannot be opened.
        """
        path = private_folder(folder) / "sums.sqlite"
        with database_errors(path):
            db = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
            db.row_factory = sqlite3.Row
            # Erased secrets must not survive in free pages or in a write-ahead log.
            db.execute("PRAGMA journal_mode = TRUNCATE")
            db.execute("PRAGMA secure_delete = ON")
            db.execute("PRAGMA synchronous = FULL")
            db.execute("PRAGMA fullfsync = ON")  # on macOS, also flush the drive's cache
            version = db.execute("PRAGMA user_version").fetchone()[0]
            if version > SCHEMA_VERSION:
                db.close()
                raise SchemaTooNew(
                    f"{path} has database schema {version}, but this foedus supports {SCHEMA_VERSION}",
                    hint="upgrade foedus at this site",
                )
            for number, script in enumerate(_MIGRATIONS[version:], version + 1):
                db.executescript(f"BEGIN IMMEDIATE; {script} PRAGMA user_version = {number}; COMMIT;")
            db.executescript(f"BEGIN IMMEDIATE; {_UNVERSIONED_TABLES} COMMIT;")
            db.execute(_ADOPT_COHORTS, (ANY_DATA,))
        return SecAggStore(path, db, is_trial)

    def close(self) -> None:
        """Close the database."""
        with self._lock:
            self._db.close()

    def find(self, run: str, round: int) -> SiteState | None:
        """Return the state of a round's latest attempt; None if there is none or it was erased."""
        with self._locked():
            return self._load_state(run, round)

    def is_over(self, run: str, round: int) -> bool:
        """Return whether a later round was released, so that this one must never be joined again."""
        with self._locked():
            query = "SELECT 1 FROM sums WHERE run = ? AND round = ? AND state = ''"
            return self._db.execute(query, (run, round)).fetchone() is not None

    def save(self, state: SiteState, before: SiteState | None) -> None:
        """Durably replace the state ``before`` with ``state`` (compare and swap).

        Raises:
            StaleRound: the stored state is no longer ``before``.
        """
        session = state.descriptor
        with self._locked(), transaction(self._db):
            if self._load_state(session.run, session.round) != before:
                raise StaleRound(
                    f"the secure aggregation state of round {session.round} of run {session.run} changed concurrently"
                )
            self._put(state)
            if state.sent and not session.whole:  # a model update, not integer counts
                self._record_training(state)
            if cohort := find_exposed_cohort(state):
                self._record_cohort(session.run, cohort)

    def record_scopes(self, run: str, scopes: Iterable[str]) -> None:
        """Permanently add to the scopes that an exact query reads."""
        with self._locked(), transaction(self._db):
            self._db.executemany("INSERT OR IGNORE INTO scopes VALUES (?, ?)", [(run, scope) for scope in scopes])

    def find_scopes(self, run: str) -> list[str]:
        """Return the scopes that an exact query reads."""
        with self._locked():
            return self._load_scopes(run)

    def answered(self) -> list[Cohort]:
        """Return the cohorts of all scopes."""
        return list(frozenset[Cohort]().union(*self.list_cohorts().values()))

    def list_cohorts(self) -> dict[str, frozenset[Cohort]]:
        """Return, by scope, the cohorts for which an exact query result may have been unmasked."""
        found: dict[str, frozenset[Cohort]] = {}
        with self._locked():
            for scope, cohort in self._db.execute("SELECT scope, cohort FROM cohorts ORDER BY scope"):
                found[scope] = found.get(scope, frozenset()) | {frozenset(_split_ids(cohort))}
        return found

    def list_answers(self) -> dict[str, Event]:
        """Return the DP events of the answers that a stored home has sent and the ledger may lack, by session."""
        with self._locked():
            rows = self._db.execute("SELECT * FROM spent ORDER BY rowid").fetchall()
        return {row["sid"].hex(): event_from_json(row["event"]) for row in rows}

    def delete_answers(self) -> None:
        """Delete the result of ``list_answers``, once the ledger has it."""
        with self._locked(), transaction(self._db):
            self._db.execute("DELETE FROM spent")

    def claim_step(self, work: Work, analysis: int, number: int, query_digest: bytes) -> bool:
        """Permanently bind a step to its request and round. Return False if the step or the round has another."""
        row = (work.run, work.round, analysis, number, query_digest)
        with self._locked(), transaction(self._db):
            self._db.execute("INSERT OR IGNORE INTO steps VALUES (?, ?, ?, ?, ?)", row)
            found = self._db.execute("SELECT * FROM steps WHERE run = ? AND round = ?", row[:2]).fetchone()
        return found is not None and tuple(found) == row

    def find_records(self, run: str) -> str:
        """Return the digest of the records from which a query is answered, or "" if none was claimed."""
        with self._locked():
            row = self._db.execute("SELECT records_sha256 FROM analysed WHERE run = ?", (run,)).fetchone()
        return row[0] if row else ""

    def claim_records(self, run: str, sha256: str) -> bool:
        """Permanently bind a query to a version of the records. Return False if it has another."""
        with self._locked(), transaction(self._db):
            self._db.execute("INSERT OR IGNORE INTO analysed VALUES (?, ?, 0)", (run, sha256))
        return self.find_records(run) == sha256

    def mark_exact(self, run: str) -> None:
        """Record that an exact sum of an analysis query is sent. No budget covers it."""
        with self._locked(), transaction(self._db):
            self._db.execute("UPDATE analysed SET sent_exact = 1 WHERE run = ? AND NOT sent_exact", (run,))

    def save_sketch(self, run: str, scope: str, sketch: QuerySketch, findings: list[str]) -> None:
        """Record the sketch of the table ``scope`` for a query, and the findings about it."""
        row = (run, scope, _SKETCH.dump_json(sketch), json.dumps(findings))
        with self._locked(), transaction(self._db):
            self._db.execute("INSERT OR IGNORE INTO sketches VALUES (?, ?, ?, ?)", row)

    def list_sketches(self, *, beside: Collection[str]) -> dict[str, QuerySketch]:
        """Return the sketches of the latest answered queries, newest first, except those of the tables ``beside``."""
        query = "SELECT * FROM sketches JOIN analysed USING (run) WHERE sent_exact ORDER BY sketches.rowid DESC LIMIT ?"
        with self._locked():
            rows = self._db.execute(query, (MAX_SKETCHES,)).fetchall()
        return {row["run"]: _SKETCH.validate_json(row["sketch"]) for row in rows if row["scope"] not in beside}

    def list_findings(self, run: str) -> tuple[str, ...]:
        """Return the findings that ``save_sketch`` has recorded for a query."""
        with self._locked():
            row = self._db.execute("SELECT findings FROM sketches WHERE run = ?", (run,)).fetchone()
        if row is None:
            return ()
        return tuple(json.loads(row[0]))

    def count_exact_queries(self) -> int:
        """Return the number of queries that ``mark_exact`` has recorded."""
        with self._locked():
            return int(self._db.execute("SELECT count(*) FROM analysed WHERE sent_exact").fetchone()[0])

    def trainings(self, model_sha256: str, beside: Work, *, committee: bool = False) -> tuple[ModelUse, ...]:
        """Return the attempts that sent an update from this model: masked ones, oldest first, then a committee's.

        Attempts at the round ``beside`` are omitted if they used the caller's protocol, which yields one result per
        round. The other protocol would yield a second.
        """
        query = "SELECT * FROM {} WHERE model_sha256 = ? AND NOT (run = ? AND round = ? AND ?) ORDER BY rowid"
        values = (model_sha256, beside.run, beside.round)
        with self._locked():
            rows = self._db.execute(query.format("trainings"), (*values, not committee)).fetchall()
            shared = self._db.execute(query.format("contributions"), (*values, committee)).fetchall()
        masked = (
            ModelUse(
                row["run"],
                row["round"],
                row["colluders"],
                None if row["summed"] is None else frozenset(_split_ids(row["summed"])),
            )
            for row in rows
        )
        return (*masked, *(ModelUse(row["run"], row["round"], 0, None) for row in shared))

    def list_recipients(self, work: Work, stage: int) -> frozenset[bytes]:
        """Return the key IDs of the candidates that were given shares in any attempt at a round's stage."""
        with self._locked():
            query = "SELECT candidate FROM recipients WHERE run = ? AND round = ? AND stage = ?"
            return frozenset(row[0] for row in self._db.execute(query, (work.run, work.round, stage)))

    def record_contribution(
        self, work: Work, stage: int, recipients: Iterable[bytes], model_sha256: str | None
    ) -> None:
        """Permanently record who is given shares and, if they are shares of the update itself, its base model."""
        with self._locked(), transaction(self._db):
            rows = [(work.run, work.round, stage, candidate) for candidate in recipients]
            self._db.executemany("INSERT OR IGNORE INTO recipients VALUES (?, ?, ?, ?)", rows)
            if model_sha256 is not None and not self._is_trial(work.run):
                row = (model_sha256, work.run, work.round)
                self._db.execute("INSERT OR IGNORE INTO contributions VALUES (?, ?, ?)", row)

    def roster_version(self) -> int:
        """Return the highest roster version seen."""
        with self._locked():
            return int(self._db.execute("SELECT coalesce(max(version), 0) FROM rosters").fetchone()[0])

    def record_roster(self, version: int) -> None:
        """Record the version of a verified roster, so that older rosters are rejected from now on."""
        with self._locked(), transaction(self._db):
            self._db.execute("INSERT OR IGNORE INTO rosters VALUES (?)", (version,))

    def forget(self, run: str, through: int) -> None:
        """Reduce round ``through`` to the state needed to check a retry, and earlier rounds to tombstones."""
        with self._locked(), transaction(self._db):
            self._db.execute("UPDATE sums SET state = '' WHERE run = ? AND round < ? AND state != ''", (run, through))
            state = self._load_state(run, through)
            self._written = None  # its secrets may just have been erased
            if state is not None and state != state.to_tombstone():
                self._put(state.to_tombstone())

    def _load_state(self, run: str, round: int) -> SiteState | None:
        query = "SELECT state FROM sums WHERE run = ? AND round = ? AND state != ''"
        row = self._db.execute(query, (run, round)).fetchone()
        if row is None:
            return None
        if self._written and self._written[0] == row["state"]:
            return self._written[1]
        return deserialise_state(Secret(row["state"]))

    def _load_scopes(self, run: str) -> list[str]:
        return [row[0] for row in self._db.execute("SELECT scope FROM scopes WHERE run = ?", (run,))] or [ANY_DATA]

    def _record_cohort(self, run: str, cohort: Cohort) -> None:
        ids = b"".join(sorted(cohort))
        rows = [(ids, scope) for scope in self._load_scopes(run)]
        self._db.executemany("INSERT OR IGNORE INTO cohorts VALUES (?, ?)", rows)

    def _record_training(self, state: SiteState) -> None:
        """Permanently record that an update from a model was sent and, once known, the sites in its sum."""
        session = state.descriptor
        if self._is_trial(session.run):
            return
        self._db.execute(
            "INSERT INTO trainings VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO UPDATE SET summed = excluded.summed "
            "WHERE excluded.summed IS NOT NULL",
            (
                session.run,
                session.round,
                session.attempt,
                state.base_digest.hex(),
                session.colluders,
                b"".join(sorted(state.summed or find_fixed_cohort(session))) or None,
            ),
        )

    def _put(self, state: SiteState) -> None:
        session, text = state.descriptor, serialise_state(state).reveal()
        self._db.execute("INSERT OR REPLACE INTO sums VALUES (?, ?, ?)", (session.run, session.round, text))
        self._written = text, state

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with self._lock, database_errors(self._path):
            yield


def _split_ids(joined: bytes) -> tuple[bytes, ...]:
    return tuple(joined[start : start + SITE_ID_BYTES] for start in range(0, len(joined), SITE_ID_BYTES))
