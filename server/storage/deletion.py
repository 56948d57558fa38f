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

from ...core.files import storage_errors
from ...errors import RunStateError
from .audit_log import append_event
from .blobs import Blobs, Inbox
from .runs import RunRecords

# Each statement takes the run's id. The sessions of masked evaluations are named "<run>.evaluation.<round>".
_STATEMENTS = (
    "DELETE FROM secure_messages WHERE run = ?1 OR substr(run, 1, length(?1) + 12) = ?1 || '.evaluation.'",
    "DELETE FROM secure_sessions WHERE run = ?1 OR substr(run, 1, length(?1) + 12) = ?1 || '.evaluation.'",
    "DELETE FROM committee_stages WHERE run = ?1",
    "DELETE FROM committee_failures WHERE run = ?1",
    "DELETE FROM noise_secrets WHERE run = ?1",
    "DELETE FROM deliveries WHERE run = ?1",
    "DELETE FROM base_blobs WHERE run = ?1",
    "DELETE FROM codec_changes WHERE run = ?1",
    "DELETE FROM model_patches WHERE run = ?1",
    "DELETE FROM timelines WHERE run = ?1",
    "DELETE FROM traffic WHERE run = ?1",
    "DELETE FROM notices WHERE run = ?1",
    "DELETE FROM signatures WHERE study = ?1",
    "DELETE FROM site_code WHERE run = ?1",
    "DELETE FROM run_sites WHERE run = ?1",
    "DELETE FROM study_decisions WHERE study = ?1",
    "DELETE FROM tabular_plans WHERE study = ?1",
    "DELETE FROM base_states WHERE run = ?1",
    "DELETE FROM run_labels WHERE run = ?1",
    "DELETE FROM maximised_runs WHERE run = ?1",
    "DELETE FROM privacy_reports WHERE run = ?1",
    "DELETE FROM participations WHERE run = ?1 "
    "AND NOT (phase = 'train' AND round IN (SELECT number FROM rounds WHERE run = ?1 AND protection != 'none')) "
    "AND (site, round, phase) NOT IN (SELECT site, round, min(phase) FROM participations WHERE run = ?1 AND "
    "(site, round) IN (SELECT site, max(round) FROM participations WHERE run = ?1 GROUP BY site) GROUP BY site, round)",
    "DELETE FROM rounds WHERE run = ?1 AND number < (SELECT max(number) FROM rounds WHERE run = ?1) "
    "AND number NOT IN (SELECT DISTINCT round FROM participations WHERE run = ?1)",
    "UPDATE participations SET metrics = '{}', num_examples = 0, num_steps = 0, weight = NULL, score = NULL, "
    "contribution = NULL, counts = '' WHERE run = ?1",
    "UPDATE rounds SET training_metrics = '{}', evaluation_metrics = '{}', pooled = '' WHERE run = ?1",
)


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
            "UPDATE runs SET deletion = 'pending', best_sha256 = NULL, best_value = NULL, selection = '' "
            "WHERE id = ? AND deletion = '' AND state IN ('finished', 'stopped')",
            (id,),
        ).rowcount
        if not changed:
            raise RunStateError(
                f"run {id} is {runs.find_listed(id).state}, and only a run that has ended can be deleted",
                hint=f"end it first with 'foedus run stop {id}'",
            )
        reports = [dict(row) for row in db.execute("SELECT * FROM privacy_reports WHERE run = ? ORDER BY site", (id,))]
        for statement in _STATEMENTS:
            db.execute(statement, (id,))
        append_event(db, runs.clock.now(), "run_deleted", {"run": id, "privacy_reports": reports})
    finish_deletions(runs, blobs, inbox)


def finish_deletions(runs: RunRecords, blobs: Blobs, inbox: Inbox) -> None:
    """Remove the files of the runs whose deletion is pending, after the next flush, or raise StoreError."""
    for (id,) in runs.store.query("SELECT id FROM runs WHERE deletion = 'pending'"):
        with storage_errors(f"removing the files of deleted run {id}"):
            inbox.forget_run(id)
            for path in blobs.list_scratch(id):
                path.unlink(missing_ok=True)
            blobs.keep_only(runs.blobs_in_use(), partial(_complete_deletion, runs, id))


def _complete_deletion(runs: RunRecords, id: str) -> None:
    with runs.store.transaction(f"completing the deletion of run {id}") as db:
        db.execute("UPDATE runs SET deletion = 'done' WHERE id = ?", (id,))
