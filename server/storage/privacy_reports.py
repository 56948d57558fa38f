"""Storage of the privacy loss (ε, δ) that each site reports for a run, and of its encrypted ledger state.

The server can verify neither.
"""

from __future__ import annotations

from dataclasses import replace

from ...protos.messages import PrivacyReport
from ...protos.v1 import common_pb2
from .database import Store

TOLERANCE = 0.99  # the accountant's rounding may lower an ε slightly


def save_ledger_state(store: Store, site: str, sealed: bytes) -> None:
    """Replace a site's ledger state. It outlives the site's membership, because the site may join again."""
    with store.transaction(f"recording the ledger state of {site}") as db:
        db.execute(
            "INSERT INTO ledger_states VALUES (?1, ?2) ON CONFLICT (site) DO UPDATE SET sealed = ?2", (site, sealed)
        )


def load_ledger_state(store: Store, site: str) -> bytes:
    """Return a site's latest ledger state, or b"" if it has sent none."""
    rows = store.query("SELECT sealed FROM ledger_states WHERE site = ?", site)
    return bytes(rows[0]["sealed"]) if rows else b""


def save_report(store: Store, site: str, report: PrivacyReport) -> bool:
    """Replace the site's previous report for the run, but lower no ε. Return whether it has forgotten any training."""
    has_fallen = False
    for earlier in store.query("SELECT * FROM privacy_reports WHERE run = ? AND site = ?", report.run, site):
        is_comparable = (earlier["delta"], earlier["unit"]) == (report.delta, report.unit)
        is_comparable &= bool(earlier["disjoint"]) or not report.disjoint
        has_fallen = is_comparable and report.training_epsilon < TOLERANCE * earlier["training_epsilon"]
        report = replace(
            report,
            training_epsilon=max(report.training_epsilon, earlier["training_epsilon"]),
            held_out_epsilon=_find_highest(report.held_out_epsilon, earlier["held_out_epsilon"]),
            unmasked_epsilon=_find_highest(report.unmasked_epsilon, earlier["unmasked_epsilon"]),
        )
        if report.colluders is None:
            report = replace(report, colluders=earlier["colluders"])
    figures = (report.training_epsilon, report.held_out_epsilon, report.delta, report.disjoint, report.unit)
    with store.transaction(f"recording the privacy report of {site}") as db:
        db.execute(
            "INSERT INTO privacy_reports VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10) "
            "ON CONFLICT (run, site) DO UPDATE "
            "SET round = ?3, training_epsilon = ?4, held_out_epsilon = ?5, delta = ?6, disjoint = ?7, unit = ?8, "
            "colluders = ?9, unmasked_epsilon = ?10",
            (report.run, site, report.round, *figures, report.colluders, report.unmasked_epsilon),
        )
    return has_fallen


def _find_highest(*epsilons: float | None) -> float | None:
    return max((one for one in epsilons if one is not None), default=None)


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
