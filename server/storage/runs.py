"""Storage of runs and their notices.

Each state transition checks the current state in the same SQL statement, so a late writer cannot undo a decision.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterable
from dataclasses import dataclass

from ...core.clock import Clock
from ...errors import RunStateError
from ...plan import Plan
from .audit_log import append_event
from .database import Connection, Store
from .noise import forget_secrets
from .records import ALIVE, PLAN_LEVEL, Notice, Run, RunState, run_from

_LIST_HINT = "'foedus run ls' lists them"


@dataclass(frozen=True, slots=True)
class RunRecords:
    """Database access for runs. Each state transition is written to the audit log."""

    store: Store
    clock: Clock

    def create(
        self,
        plan: Plan,
        initial_sha256: str,
        id: str = "",
        base_blobs: Iterable[str] = (),
        lineage: str = "",
        submitter: str = "",
        *,
        waits_for_all: bool = False,
    ) -> Run:
        """Store a new run in the queued state, with a random id unless one is given. It keeps ``base_blobs`` in use."""
        id = id or secrets.token_hex(6)
        row = (id, plan.name, plan.model_dump_json(), self.clock.now(), initial_sha256, lineage, submitter)
        with self.store.transaction("creating a run") as db:
            db.execute(
                "INSERT INTO runs (id, name, state, reason, plan_json, created, initial_sha256, lineage, submitter, "
                "structure, waits_for_all, level) VALUES (?, ?, 'queued', '', ?, ?, ?, ?, ?, '', ?, ?)",
                (*row, int(waits_for_all), PLAN_LEVEL),
            )
            db.executemany("INSERT INTO base_blobs VALUES (?, ?)", [(id, sha256) for sha256 in base_blobs])
            append_event(db, self.clock.now(), "run_created", {"run": id, "plan": plan.name})
        return self.find(id)

    def find(self, id: str) -> Run:
        """Return the run with this id or unique id prefix, or raise NotFound.

        This also finds the remaining record of a deleted run, because sites may still send messages about it.
        """
        store = self.store
        return store.cache.get("runs", id, lambda: run_from(store.find_by_prefix(id, "runs", "run", _LIST_HINT)))

    def find_listed(self, id: str) -> Run:
        """Like ``find``, but ignore deleted runs. Use it for ids that an operator gives."""
        return run_from(self.store.find_by_prefix(id, "(SELECT * FROM runs WHERE deletion = '')", "run", _LIST_HINT))

    def all(self, states: Iterable[RunState] = RunState) -> list[Run]:
        """Return the runs in these states, oldest first, except deleted ones."""
        wanted = tuple(states)
        marks = ", ".join("?" * len(wanted))
        query = f"SELECT * FROM runs WHERE state IN ({marks}) AND deletion = '' ORDER BY created, id"  # noqa: S608
        return self._select(query, *wanted)

    def recent(self, number: int) -> list[Run]:
        """Return the latest runs, including deleted ones. Live runs come first, since an old run can be continued."""
        return self._select(
            "SELECT * FROM runs ORDER BY state IN (?, ?, ?) DESC, created DESC, id DESC LIMIT ?", *ALIVE, number
        )

    def move(self, id: str, to: RunState, *, allowed: Iterable[RunState], reason: str = "") -> Run:
        """Change a run's state, or raise RunStateError if its current state is not in ``allowed``."""
        states = tuple(allowed)
        marks = ", ".join("?" * len(states))
        with self.store.transaction(f"setting run {id} to {to}") as db:
            changed = db.execute(
                f"UPDATE runs SET state = ?, reason = ? WHERE id = ? AND deletion = '' AND state IN ({marks})",  # noqa: S608
                (to, reason, id, *states),
            ).rowcount
            if changed:
                if to in (RunState.FINISHED, RunState.STOPPED):  # a failed run needs its noise seeds to resume
                    forget_secrets(db, id)
                append_event(db, self.clock.now(), f"run_{to}", {"run": id, "reason": reason})
        run = self.find_listed(id)
        if not changed:
            state = f"already {to}" if run.state is to else f"{run.state} and its state cannot be changed to {to}"
            raise RunStateError(f"run {id} is {state}", hint=f"this action needs a run that is {' or '.join(states)}")
        return run

    def extend(self, finished: Run, extended: Run, notice: Notice) -> Run:
        """Store the extension of a finished run, with its notice, and set the run to running.

        Raises:
            RunStateError: The run has changed since ``finished`` was read.
        """
        id, plan = finished.id, extended.stated_plan.model_dump_json()
        with self.store.transaction(f"extending run {id}") as db:
            changed = db.execute(
                "UPDATE runs SET state = 'running', reason = '', plan_json = ?, extended_after = ?, "
                "calibrated_rounds = ? WHERE id = ? AND state = 'finished' AND deletion = '' AND extended_after = ?",
                (plan, extended.extended_after, extended.calibrated_rounds, id, finished.extended_after),
            ).rowcount
            if not changed:
                raise RunStateError(f"run {id} was extended or deleted by another request")
            insert_notice(db, id, notice)
            fields = {"after": extended.extended_after, "rounds": extended.plan.rounds, "changes": notice.text}
            append_event(db, self.clock.now(), "run_extended", {"run": id, **fields})
        return self.find(id)

    def record_download(self, id: str, site: str, sha256: str) -> None:
        """Write to the audit log that a site is being sent a run's result."""
        with self.store.transaction("recording the download of a result") as db:
            fields = {"run": id, "site": site, "model": sha256, "actor": f"site:{site}"}
            append_event(db, self.clock.now(), "result_downloaded", fields)

    def set_reason(self, id: str, reason: str) -> None:
        """Record what a run is waiting for, without changing its state."""
        with self.store.transaction(f"explaining run {id}") as db:
            db.execute("UPDATE runs SET reason = ? WHERE id = ? AND reason <> ?", (reason, id, reason))

    def set_structure(self, id: str, structure: str) -> Run:
        """Store the encoded structure of the run's model, unless it has one."""
        with self.store.transaction(f"settling the model structure of run {id}") as db:
            db.execute("UPDATE runs SET structure = ? WHERE id = ? AND structure = ''", (structure, id))
        return self.find(id)

    def replace_start(
        self, id: str, plan: Plan, initial_sha256: str, base_blobs: Iterable[str], base_state: str, notice: Notice
    ) -> None:
        """Give a run that has no round yet a plan and an initial model with a frozen base, and record why."""
        with self.store.transaction(f"freezing the base of run {id}") as db:
            db.execute(
                "UPDATE runs SET plan_json = ?, initial_sha256 = ?, structure = '' WHERE id = ?",
                (plan.model_dump_json(), initial_sha256, id),
            )
            db.executemany("INSERT INTO base_blobs VALUES (?, ?)", [(id, sha256) for sha256 in base_blobs])
            db.execute("DELETE FROM base_states WHERE run = ?", (id,))
            db.execute("INSERT INTO base_states VALUES (?, ?)", (id, base_state))
            insert_notice(db, id, notice)
            append_event(db, self.clock.now(), "run_base_frozen", {"run": id, "model": initial_sha256})

    def add_notice(self, id: str, notice: Notice, round: int) -> bool:
        """Record that a notice occurred in a round, and return whether its code is new to the run."""
        with self.store.transaction(f"recording a notice of run {id}") as db:
            known = db.execute("SELECT 1 FROM notices WHERE run = ? AND code = ?", (id, notice.code)).fetchone()
            db.execute(
                "INSERT INTO notices VALUES (?, ?, ?, ?, ?) ON CONFLICT DO NOTHING",
                (id, notice.code, round, notice.level, notice.text),
            )
        return known is None

    def has_notice(self, id: str, code: str) -> bool:
        """Return whether a notice with this code was recorded in any round of a run."""
        return bool(self.store.query("SELECT 1 FROM notices WHERE run = ? AND code = ? LIMIT 1", id, code))

    def list_notices(self, id: str) -> list[Notice]:
        """Return a run's recorded notices, one per code, oldest first."""
        rows = self.store.query(
            "SELECT code, text, level, round, num_rounds FROM (SELECT run, code, min(round) AS round, "
            "count(*) FILTER (WHERE round > 0) AS num_rounds FROM notices WHERE run = ? GROUP BY run, code) "
            "AS earliest JOIN notices USING (run, code, round) ORDER BY round, code",
            id,
        )
        return [Notice(*row) for row in rows]

    def list_metrics(self, id: str) -> list[str]:
        """Return the sorted names of the evaluation metrics reported in any round of a run."""
        rows = self.store.query("SELECT DISTINCT key FROM rounds, json_each(evaluation_metrics) WHERE run = ?", id)
        return sorted(row["key"] for row in rows)

    def list_maximised(self) -> list[Run]:
        """Return the runs from schema 9 whose metric was maximised by default and that await ``correct_best``."""
        rows = self.store.query(
            "SELECT runs.* FROM runs JOIN maximised_runs ON run = id WHERE corrected = 0 ORDER BY id"
        )
        return [run_from(row) for row in rows]

    def correct_best(self, id: str, best: tuple[str, float] | None) -> None:
        """Replace such a run's best model and value, or confirm them with None. A replaced model's file is kept."""
        with self.store.transaction(f"correcting the best model of run {id}") as db:
            if best is None:
                db.execute("DELETE FROM maximised_runs WHERE run = ?", (id,))
                return
            db.execute("UPDATE maximised_runs SET corrected = 1 WHERE run = ?", (id,))
            db.execute("UPDATE runs SET best_sha256 = ?, best_value = ? WHERE id = ?", (*best, id))
            append_event(db, self.clock.now(), "best_model_corrected", {"run": id, "model": best[0]})

    def blobs_in_use(self, id: str | None = None) -> set[str]:
        """Return the digests of the models, bases, patches and states that one run, or any, still needs.

        Every run keeps the state of its last committed round, from which it can be extended. A run that is live or has
        failed also keeps the models that await evaluation and, if it is asynchronous, older models and states: sites
        may have yet to download them, and FedAsync needs the base model of each update that is not yet aggregated.
        """
        rows = self.store.query(
            """
            WITH listed AS (SELECT * FROM runs WHERE deletion = '' AND id = coalesce(?, id)),
            resumable AS (SELECT * FROM listed WHERE state IN ('queued', 'running', 'paused', 'failed')),
            newest AS (SELECT rounds.* FROM listed JOIN rounds ON run = id AND number =
                (SELECT max(number) FROM rounds WHERE run = id AND model_sha256 IS NOT NULL)),
            pending AS (SELECT rounds.* FROM resumable JOIN rounds ON rounds.run = id
                JOIN participations p ON p.run = id AND p.round = rounds.number
                WHERE json_extract(plan_json, '$.coordinator') = 'asynchronous'
                AND p.phase = CASE rounds.protection WHEN 'none' THEN 'train' ELSE 'prepare' END
                AND (p.verdict = 'asked' OR (p.verdict = 'accepted' AND (p.combined_in IS NULL OR p.combined_in IN
                    (SELECT number FROM rounds WHERE run = id AND state IN ('collecting', 'closed')))))),
            open AS (SELECT rounds.* FROM listed JOIN rounds ON run = id WHERE rounds.state IN ('collecting', 'closed'))
            SELECT initial_sha256 AS sha256 FROM listed UNION SELECT best_sha256 FROM listed
            UNION SELECT maximised_runs.best_sha256 FROM listed JOIN maximised_runs ON run = id
            UNION SELECT base_blobs.sha256 FROM listed JOIN base_blobs ON run = id
            UNION SELECT base_sha256 FROM listed JOIN rounds ON run = id AND model_sha256 IS NULL
                AND number = (SELECT max(number) FROM rounds WHERE run = id)
            UNION SELECT coalesce(aggregator_sha256, base_aggregator_sha256) FROM listed JOIN rounds ON run = id
                AND model_sha256 IS NULL AND number = (SELECT max(number) FROM rounds WHERE run = id)
            UNION SELECT patch_sha256 FROM model_patches
                WHERE run IN (SELECT run FROM newest JOIN model_patches USING (run, model_sha256))
            UNION SELECT residual_sha256 FROM newest JOIN model_patches USING (run, model_sha256) WHERE round = number
            UNION SELECT model_sha256 FROM newest
            UNION SELECT optimizer_sha256 FROM newest
            UNION SELECT aggregator_sha256 FROM newest
            UNION SELECT base_sha256 FROM open
            UNION SELECT base_optimizer_sha256 FROM open
            UNION SELECT base_aggregator_sha256 FROM open
            UNION SELECT model_sha256 FROM resumable JOIN rounds ON run = id WHERE rounds.state = 'committed'
            UNION SELECT base_sha256 FROM pending
            UNION SELECT base_aggregator_sha256 FROM pending
            """,
            id,
        )
        return {row["sha256"] for row in rows if row["sha256"]}

    def _select(self, sql: str, *values: object) -> list[Run]:
        store = self.store
        return list(store.cache.get("runs", (sql, values), lambda: tuple(map(run_from, store.query(sql, *values)))))


def insert_notice(db: Connection, id: str, notice: Notice) -> None:
    """Record the notice of an extension or an amendment in its transaction."""
    db.execute("INSERT INTO notices VALUES (?, ?, 0, ?, ?)", (id, notice.code, notice.level, notice.text))
