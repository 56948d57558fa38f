"""The durable outbox of updates, so that a crash neither loses an upload nor repeats finished training.

A round moves through training → ready → delivered → released. It has no row while it is training, since a restart
begins it again. Its file is complete before the row is ``ready`` and deleted only after it is ``released``, so recovery
finds a whole update or none. Recovery verifies digests, so files need no fsync: a power cut costs at most one
retraining. Released rows remain, to count the policy's ``max_rounds``. Released means that the server no longer needs
the update. ``order_sha256`` is the digest of the assignment, the server's training request.

The outbox also keeps the server's watermarks, from which a restored server learns how far its runs had got.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import shutil
import sqlite3
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ...core.clock import Clock
from ...core.files import atomic_write, lock_folder, private_folder, sha256_file, storage_errors, sync_folder
from ...core.logs import log_event
from ...core.review_rules import ROUND_FINISHED
from ...errors import Objection, ProtocolError, StaleRound, StoreError
from ...protos.bounds import MAX_WATERMARKS
from ...protos.messages import Receipt, UploadHeader, Watermark
from .database import database_errors, open_outbox_database, transaction
from .payload import UploadPayload

log = logging.getLogger(__name__)

_RUN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}")


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateMetadata:
    """The metadata sent with an update."""

    layout_sha256: str
    num_examples: int
    num_steps: int
    metrics: Mapping[str, float] = field(default_factory=dict)


@dataclass(slots=True)
class Outbox:
    """A site's outbox. It is thread-safe, and only one process may open it.

    Call ``find`` first for each assignment: a stored update needs only delivery, not a policy check or training.
    """

    _folder: Path
    _clock: Clock
    _db: sqlite3.Connection
    _guard: int  # file descriptor that holds the folder's lock
    _lock: threading.RLock = field(default_factory=threading.RLock)
    _training: dict[tuple[str, int], dict[str, Any]] = field(default_factory=dict)  # by run and round; shaped like rows

    @staticmethod
    def open(folder: Path, clock: Clock) -> Outbox:
        """Open the outbox and recover from any crash.

        Raises:
            StoreError: it cannot be opened, or another process has it open.
            SchemaTooNew: a newer foedus wrote it.
        """
        private_folder(folder)
        guard = lock_folder(folder, hint="stop the other foedus site that runs in this home")
        try:
            outbox = Outbox(folder, clock, open_outbox_database(folder / "outbox.sqlite"), guard)
        except BaseException:
            os.close(guard)
            raise
        try:
            outbox._recover()
        except BaseException:
            outbox.close()
            raise
        return outbox

    def close(self) -> None:
        """Close the outbox and release its lock."""
        with self._lock:
            self._db.close()
            with suppress(OSError):
                os.close(self._guard)

    def begin(self, run: str, round: int, model_sha256: str, seed: int, order_sha256: str = "") -> None:
        """Record the start of training. Idempotent; a different model or assignment digest restarts the round.

        Raises:
            StaleRound: the round's update was accepted and released, or one for the same assignment is stored.
            ProtocolError: the run ID is not a valid file name.
        """
        _require_name(run)
        with self._locked():
            row = self._row(run, round)
            if row is not None and row["state"] == "released" and row["accepted"]:
                reason = (
                    f"the server has finished with round {round} of run {run}, so this site does not train it again"
                )
                raise StaleRound(reason, objections=[Objection(ROUND_FINISHED, reason, code=StaleRound.__name__)])
            same = row is not None and (row["model_sha256"], row["order_sha256"]) == (model_sha256, order_sha256)
            if row is not None and row["state"] in ("ready", "delivered") and same:
                raise StaleRound(f"the update for round {round} of run {run} is already stored and is not retrained")
            if row is not None:
                with self._transaction() as db:
                    db.execute("DELETE FROM work WHERE run = ? AND round = ?", (run, round))
            self._training[run, round] = {
                "run": run,
                "round": round,
                "model_sha256": model_sha256,
                "seed": seed,
                "order_sha256": order_sha256,
                "state": "training",
                "began": self._clock.now(),
            }
        # The replaced row may have had a file.
        with storage_errors(f"removing the old update for round {round} of run {run}"):
            self._path(run, round).unlink(missing_ok=True)

    def count_round(self, run: str, round: int, model_sha256: str, seed: int) -> None:
        """Count a round in ``rounds_done`` although it stores no update, as in split learning. Idempotent."""
        with self._lock:
            self.begin(run, round, model_sha256, seed)
            self._finish_training(run, round, state="released")

    def put(
        self, run: str, round: int, model_sha256: str, blocks: Iterable[bytes | memoryview], metadata: UpdateMetadata
    ) -> UploadPayload:
        """Store an update so that it survives a process crash.

        ``blocks`` are streamed to disk. If the iterator raises, the error propagates and nothing is stored.

        Raises:
            StaleRound: ``begin`` was not called for this round and model.
            DiskFull, StoreError: the write failed; the round stays in the state ``training``.
        """
        self._require(run, round, model_sha256, "training")
        digest, num_bytes = hashlib.sha256(), 0
        # No fsync: only a power cut can damage the file, and ``_recover`` detects that.
        with atomic_write(self._path(run, round), mode=0o600, durable=False) as file:
            for block in blocks:
                digest.update(block)
                file.write(block)
                num_bytes += len(block)
        return self._mark_ready(run, round, model_sha256, num_bytes, digest.hexdigest(), metadata)

    def adopt(
        self, run: str, round: int, model_sha256: str, path: Path, sha256: str, metadata: UpdateMetadata
    ) -> UploadPayload:
        """Store an update like ``put``, by moving the file ``path`` whose digest is ``sha256``."""
        self._require(run, round, model_sha256, "training")
        with storage_errors(f"writing {self._path(run, round)}"):
            num_bytes = path.stat().st_size
            shutil.move(path, self._path(run, round))
        return self._mark_ready(run, round, model_sha256, num_bytes, sha256, metadata)

    def _mark_ready(
        self, run: str, round: int, model_sha256: str, num_bytes: int, sha256: str, metadata: UpdateMetadata
    ) -> UploadPayload:
        with self._lock:
            self._require(run, round, model_sha256, "training")
            self._finish_training(
                run,
                round,
                state="ready",
                layout_sha256=metadata.layout_sha256,
                num_bytes=num_bytes,
                sha256=sha256,
                num_examples=metadata.num_examples,
                num_steps=metadata.num_steps,
                metrics=json.dumps(dict(metadata.metrics)),
            )
            return self._to_payload(self._require(run, round, model_sha256, "ready"))

    def _finish_training(self, run: str, round: int, **columns: object) -> None:
        """Insert the row of a round that is training. The caller holds the lock."""
        row = self._training[run, round] | columns
        with self._transaction() as db:
            sql = f"INSERT INTO work ({', '.join(row)}) VALUES ({', '.join('?' * len(row))})"  # noqa: S608  (our names)
            db.execute(sql, tuple(row.values()))
        del self._training[run, round]

    def find(self, run: str, round: int, model_sha256: str, order_sha256: str | None = None) -> UploadPayload | None:
        """Return a round's stored update, if it matches the model and the optional assignment digest."""
        with self._locked():
            row = self._row(run, round)
            if row is None or row["model_sha256"] != model_sha256 or row["state"] not in ("ready", "delivered"):
                return None
            if order_sha256 is not None and row["order_sha256"] != order_sha256:
                return None
            return self._to_payload(row)

    def newest(self, run: str, through: int) -> UploadPayload | None:
        """Return a run's latest unreleased update, up to and including round ``through``."""
        with self._locked():
            row = self._db.execute(
                "SELECT * FROM work WHERE run = ? AND round <= ? AND state IN ('ready', 'delivered') "
                "ORDER BY round DESC LIMIT 1",
                (run, through),
            ).fetchone()
            return self._to_payload(row) if row else None

    def pending(self) -> list[UploadPayload]:
        """Return the updates without a receipt, oldest first."""
        with self._locked():
            rows = self._db.execute("SELECT * FROM work WHERE state = 'ready' ORDER BY began, run, round").fetchall()
            return [self._to_payload(row) for row in rows]

    def record_receipt(self, run: str, round: int, model_sha256: str, receipt: Receipt) -> UploadPayload:
        """Store the server's receipt, replacing any earlier one.

        Raises:
            StaleRound: there is no such update.
        """
        with self._transaction() as db:
            payload = self._to_payload(self._require(run, round, model_sha256, "ready", "delivered"))
            db.execute(
                "UPDATE work SET state = 'delivered', accepted = ?, code = ?, reason = ? WHERE run = ? AND round = ?",
                (receipt.accepted, receipt.code, receipt.reason, run, round),
            )
            return replace(payload, receipt=receipt)

    def release(self, run: str, round: int) -> None:
        """Delete a round's update, leaving a tombstone if training finished. Idempotent; ignores unknown rounds."""
        _require_name(run)
        with self._transaction() as db:
            self._training.pop((run, round), None)
            db.execute("UPDATE work SET state = 'released' WHERE run = ? AND round = ?", (run, round))
        with storage_errors(f"removing the update for round {round} of run {run}"):
            self._path(run, round).unlink(missing_ok=True)

    def discard(self, run: str, round: int) -> None:
        """Delete a round's stored update without a tombstone, so that the round can be trained again."""
        _require_name(run)
        with self._transaction() as db:
            db.execute("DELETE FROM work WHERE run = ? AND round = ? AND state != 'released'", (run, round))
        with storage_errors(f"removing the update for round {round} of run {run}"):
            self._path(run, round).unlink(missing_ok=True)

    def list_unreleased(self, run: str, through: int) -> list[int]:
        """Return a run's unreleased rounds, up to and including ``through``."""
        with self._locked():
            query = "SELECT round FROM work WHERE run = ? AND round <= ? AND state != 'released'"
            training = [round for other, round in self._training if other == run and round <= through]
            return sorted([*training, *(int(row[0]) for row in self._db.execute(query, (run, through)))])

    def rounds_done(self, run: str, besides: int = 0) -> int:
        """Return the number of rounds of a run, ``besides`` one, in which this site has finished training."""
        with self._locked():
            query = "SELECT count(*) FROM work WHERE run = ? AND round != ?"
            return int(self._db.execute(query, (run, besides)).fetchone()[0])

    def list_watermarks(self) -> tuple[bytes, ...]:
        """Return the tokens of the most recent runs."""
        with self._locked():
            return tuple(row[0] for row in self._db.execute("SELECT token FROM watermarks ORDER BY rowid"))

    def record_watermark(self, mark: Watermark) -> None:
        """Replace a run's watermark. A failure is only logged, so that a site with a full disk stays connected.

        With ``mark.rewind``, released rounds may be trained again. Their rows move to negative round numbers, where
        they still count towards the policy's ``max_rounds``.
        """
        try:
            with self._transaction() as db:
                # Updating the newest row in place leaves the index unchanged, and so writes fewer pages.
                query = "UPDATE watermarks SET token = ? WHERE run = ? AND rowid = (SELECT max(rowid) FROM watermarks)"
                if not db.execute(query, (mark.token, mark.run)).rowcount:
                    db.execute("INSERT OR REPLACE INTO watermarks VALUES (?, ?)", (mark.run, mark.token))
                db.execute(
                    "DELETE FROM watermarks WHERE rowid NOT IN (SELECT rowid FROM watermarks ORDER BY 1 DESC LIMIT ?)",
                    (MAX_WATERMARKS,),
                )
                if mark.rewind:
                    query = "SELECT round FROM work WHERE run = ? AND state = 'released' ORDER BY round"
                    rounds = [row[0] for row in db.execute(query, (mark.run,))]
                    db.executemany(  # earlier rewinds have used -1, -2, ... without gaps
                        "UPDATE work SET round = ? WHERE run = ? AND round = ?",
                        [(-place, mark.run, round) for place, round in enumerate(rounds, 1) if round > 0],
                    )
        except StoreError as error:
            log_event(log, "watermark_not_stored", logging.WARNING, error, run=mark.run)

    def _recover(self) -> None:
        with self._transaction() as db:
            # This table has no schema version.
            db.execute("CREATE TABLE IF NOT EXISTS watermarks (run TEXT PRIMARY KEY, token BLOB NOT NULL)")
            db.execute("DELETE FROM work WHERE state = 'training'")  # schema 1 stored these
            rows = db.execute("SELECT * FROM work WHERE state IN ('ready', 'delivered')").fetchall()
            kept: set[str] = set()
            for row in rows:
                path = self._path(row["run"], row["round"])
                if _is_intact(path, row["num_bytes"], row["sha256"]):
                    kept.add(path.name)
                elif row["state"] == "ready":
                    db.execute("DELETE FROM work WHERE run = ? AND round = ?", (row["run"], row["round"]))
                else:
                    db.execute(
                        "UPDATE work SET state = 'released' WHERE run = ? AND round = ?", (row["run"], row["round"])
                    )
        with storage_errors(f"clearing {self._folder}"):
            for path in self._folder.iterdir():
                orphan = path.name.endswith(".update") and path.name not in kept
                if orphan or path.name.endswith(".tmp"):
                    path.unlink()
            sync_folder(self._folder)

    def _path(self, run: str, round: int) -> Path:
        return self._folder / f"{run}-{round}.update"

    def _row(self, run: str, round: int) -> dict[str, Any] | None:
        row = self._db.execute("SELECT * FROM work WHERE run = ? AND round = ?", (run, round)).fetchone()
        return dict(row) if row else self._training.get((run, round))

    def _require(self, run: str, round: int, model_sha256: str, *states: str) -> dict[str, Any]:
        with self._locked():
            row = self._row(run, round)
        if row is None or row["model_sha256"] != model_sha256 or row["state"] not in states:
            state = "unknown" if row is None else row["state"]
            raise StaleRound(
                f"this site's update for round {round} of run {run} is in state {state}, expected {' or '.join(states)}"
            )
        return row

    def _to_payload(self, row: sqlite3.Row | dict[str, Any]) -> UploadPayload:
        header = UploadHeader(
            run=row["run"],
            round=row["round"],
            model_sha256=row["model_sha256"],
            layout_sha256=row["layout_sha256"],
            num_bytes=row["num_bytes"],
            sha256=row["sha256"],
            num_examples=row["num_examples"],
            num_steps=row["num_steps"],
            metrics=json.loads(row["metrics"]),
        )
        receipt = None if row["accepted"] is None else Receipt(bool(row["accepted"]), row["code"], row["reason"])
        return UploadPayload(header, self._path(row["run"], row["round"]), row["seed"], receipt)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with self._lock, database_errors(self._folder):
            yield

    @contextmanager
    def _transaction(self) -> Iterator[sqlite3.Connection]:
        with self._lock, database_errors(self._folder), transaction(self._db):
            yield self._db


def _require_name(run: str) -> None:
    if not _RUN.fullmatch(run):
        raise ProtocolError(f"the run's id is {run[:80]!r}, expected letters, digits, dots, dashes and underscores")


def _is_intact(path: Path, num_bytes: int, sha256: str) -> bool:
    try:
        return path.stat().st_size == num_bytes and sha256_file(path) == sha256
    except OSError:
        return False
