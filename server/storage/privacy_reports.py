"""Storage of the privacy loss (ε, δ) that each site reports for a run. The server cannot verify it."""

from __future__ import annotations

from ...protos.messages import PrivacyReport
from ...protos.v1 import common_pb2
from .database import Store


def save_report(store: Store, site: str, report: PrivacyReport) -> None:
    """Replace the site's previous report for the run."""
    figures = (report.training_epsilon, report.held_out_epsilon, report.delta, report.disjoint, report.unit)
    with store.transaction(f"recording the privacy report of {site}") as db:
        db.execute(
            "INSERT INTO privacy_reports VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10) "
            "ON CONFLICT (run, site) DO UPDATE "
            "SET round = ?3, training_epsilon = ?4, held_out_epsilon = ?5, delta = ?6, disjoint = ?7, unit = ?8, "
            "colluders = ?9, unmasked_epsilon = ?10",
            (report.run, site, report.round, *figures, report.colluders, report.unmasked_epsilon),
        )


def load_reports(store: Store, run: str) -> dict[str, common_pb2.PrivacyReport]:
    """Return the latest report of each site."""
    rows = map(dict, store.query("SELECT * FROM privacy_reports WHERE run = ?", run))
    return {row.pop("site"): common_pb2.PrivacyReport(**row | {"disjoint": bool(row["disjoint"])}) for row in rows}


def find_producer(store: Store, sha256: str) -> str | None:
    """Return the oldest run, deleted or not, that trained the model with this digest."""
    rows = store.query(
        "SELECT id FROM runs WHERE initial_sha256 <> ?1 AND id IN (SELECT run FROM rounds WHERE model_sha256 = ?1 "
        "UNION SELECT run FROM participations WHERE phase IN ('train', 'mix', 'unite') AND sha256 = ?1) "
        "ORDER BY created, id LIMIT 1",
        sha256,
    )
    return rows[0]["id"] if rows else None


def list_latest_work(store: Store, run: str) -> list[tuple[str, str, str, int]]:
    """Return each (site, phase, participation status) of a run, with the last round in which it occurred."""
    rows = store.query(
        "SELECT site, phase, verdict, max(round) AS round FROM participations WHERE run = ? "
        "AND phase IN ('prepare', 'train', 'evaluate') GROUP BY site, phase, verdict",
        run,
    )
    return [(row["site"], row["phase"], row["verdict"], row["round"]) for row in rows]


def load_lineage(store: Store, run: str) -> str:
    """Return the lineage of a run's initial model as JSON, or "" if no known run produced that model."""
    return str(store.query("SELECT lineage FROM runs WHERE id = ?", run)[0]["lineage"])
