"""Deletion of a run that has ended.

One transaction hides the run, deletes its history and marks the deletion as pending. Its files are removed afterwards,
at the next start-up if the server crashes first. A few rows remain, without metrics:

- the rounds and training participations under secure aggregation, for the checks against repeated starts;
- the last round, each site's last counted update and one participation of its last round, so that a site that was
  offline is told to delete its update and which state to keep.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

from sqlalchemy import Delete, Table, bindparam, func, select, tuple_, update

from ...core.files import storage_errors
from ...errors import RunStateError
from .audit_log import append_event
from .blobs import Blobs, Inbox
from .database import Connection, matching, schema
from .database.schema import PARTICIPATIONS, PRIVACY_REPORTS, ROUNDS, RUNS, SECURE_MESSAGES, SECURE_SESSIONS
from .runs import RunRecords

# The tables that keep no row of a deleted run, by the column with its id.
_EMPTIED = {
    "run": (
        schema.BASE_BLOBS,
        schema.BASE_STATES,
        schema.CODEC_CHANGES,
        schema.COMMITTEE_FAILURES,
        schema.COMMITTEE_STAGES,
        schema.DELIVERIES,
        schema.MAXIMISED_RUNS,
        schema.MODEL_PATCHES,
        schema.NOISE_SECRETS,
        schema.NOTICES,
        schema.PRIVACY_REPORTS,
        schema.RUN_LABELS,
        schema.RUN_SITES,
        schema.SITE_CODE,
        schema.TIMELINES,
        schema.TRAFFIC,
    ),
    "study": (schema.SIGNATURES, schema.STUDY_DECISIONS, schema.TABULAR_PLANS),
}


def measure_files(runs: RunRecords, blobs: Blobs, inbox: Inbox, id: str) -> dict[Path, int]:
    """Return the size of each file of a run, including those that it shares with other runs."""
    stored = [blobs.folder / sha256 for sha256 in runs.blobs_in_use(id)]
    received = {*(inbox.folder / id).rglob("*"), *inbox.files.list_remote(inbox.folder / id)}
    return blobs.files.measure((*stored, *blobs.list_scratch(id), *received))


def delete_run(runs: RunRecords, blobs: Blobs, inbox: Inbox, id: str) -> None:
    """Delete a finished or stopped run. The audit log keeps its entries, and gains the sites' last privacy reports.

    Raises:
        RunStateError: The run is in another state.
        StoreError: The database or a file cannot be changed.
    """
    with runs.store.transaction(f"deleting run {id}") as db:
        changed = db.execute(
            lambda: (
                update(RUNS)
                .where(matching(RUNS, "id", deletion="", state=("finished", "stopped")))
                .values(deletion="pending", best_sha256=None, best_value=None, selection="")
            ),
            id=id,
        ).rowcount
        if not changed:
            raise RunStateError(
                f"run {id} is {runs.find_listed(id).state}, and only a run that has ended can be deleted",
                hint=f"end it first with 'foedus run stop {id}'",
            )
        reports = [dict(row) for row in runs.store.select(PRIVACY_REPORTS, run=id)]
        _delete_history(db, id)
        append_event(db, runs.clock.now(), "run_deleted", {"run": id, "privacy_reports": reports})
    finish_deletions(runs, blobs, inbox)


def finish_deletions(runs: RunRecords, blobs: Blobs, inbox: Inbox) -> None:
    """Remove the files of the runs whose deletion is pending, after the next flush, or raise StoreError."""
    for (id,) in runs.store.select(RUNS, "id", deletion="pending"):
        with storage_errors(f"removing the files of deleted run {id}"):
            inbox.forget_run(id)
            for path in blobs.list_scratch(id):
                path.unlink(missing_ok=True)
            blobs.keep_only(runs.blobs_in_use(), partial(_complete_deletion, runs, id))


def _complete_deletion(runs: RunRecords, id: str) -> None:
    with runs.store.transaction(f"completing the deletion of run {id}") as db:
        db.update(RUNS, {"id": id}, deletion="done")


def _delete_history(db: Connection, id: str) -> None:
    db.execute(lambda: _delete_sessions(SECURE_MESSAGES), run=id)
    db.execute(lambda: _delete_sessions(SECURE_SESSIONS), run=id)
    for column, tables in _EMPTIED.items():
        for table in tables:
            db.delete(table, **{column: id})
    db.execute(_delete_participations, run=id)
    db.execute(_delete_rounds, run=id)
    blank = {"metrics": "{}", "num_examples": 0, "num_steps": 0, "counts": ""}
    db.update(PARTICIPATIONS, {"run": id}, **blank, weight=None, score=None, contribution=None)
    db.update(ROUNDS, {"run": id}, training_metrics="{}", evaluation_metrics="{}", pooled="")


def _delete_sessions(table: Table) -> Delete:
    prefix = bindparam("run", type_=schema.TEXT) + ".evaluation."  # the sessions of masked evaluations
    return table.delete().where(matching(table, "run") | (func.substr(table.c.run, 1, func.length(prefix)) == prefix))


def _delete_participations() -> Delete:
    part, latest, first = PARTICIPATIONS.c, PARTICIPATIONS.alias("latest"), PARTICIPATIONS.alias("earliest")
    secure = select(ROUNDS.c.number).where(matching(ROUNDS, "run"), ROUNDS.c.protection != "none")
    last_rounds = select(latest.c.site, func.max(latest.c.round)).where(matching(latest, "run")).group_by(latest.c.site)
    kept = (
        select(first.c.site, first.c.round, func.min(first.c.phase))
        .where(matching(first, "run"), tuple_(first.c.site, first.c.round).in_(last_rounds))
        .group_by(first.c.site, first.c.round)
    )
    return PARTICIPATIONS.delete().where(
        matching(PARTICIPATIONS, "run"),
        ~((part.phase == "train") & part.round.in_(secure)),
        tuple_(part.site, part.round, part.phase).not_in(kept),
    )


def _delete_rounds() -> Delete:
    other, number = ROUNDS.alias("other"), ROUNDS.c.number
    last = select(func.max(other.c.number)).where(matching(other, "run")).scalar_subquery()
    in_use = select(PARTICIPATIONS.c.round).distinct().where(matching(PARTICIPATIONS, "run"))
    return ROUNDS.delete().where(matching(ROUNDS, "run"), number < last, number.not_in(in_use))
