"""Storage of the privacy loss (ε, δ) that each site reports for a run, and of its encrypted ledger state.

The server can verify neither.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from sqlalchemy import Select, bindparam, case, func, select

from ...plan import Plan
from ...protos.messages import PrivacyReport
from .database import Store, matching
from .database.schema import LEDGER_STATES, PARTICIPATIONS, PRIVACY_REPORTS, ROUNDS, RUNS

TOLERANCE = 0.99  # the accountant's rounding may lower an ε slightly
_PART = PARTICIPATIONS.c


def save_ledger_state(store: Store, site: str, sealed: bytes) -> None:
    """Replace a site's ledger state. It outlives the site's membership, because the site may join again."""
    with store.transaction(f"recording the ledger state of {site}") as db:
        db.upsert(LEDGER_STATES, site=site, sealed=sealed)


def load_ledger_state(store: Store, site: str) -> bytes:
    """Return a site's latest ledger state, or b"" if it has sent none."""
    rows = store.select(LEDGER_STATES, site=site)
    return bytes(rows[0]["sealed"]) if rows else b""


def save_report(store: Store, site: str, report: PrivacyReport) -> bool:
    """Replace the site's previous report for the run, but lower no ε. Return whether it has forgotten any training."""
    has_fallen = False
    for earlier in store.select(PRIVACY_REPORTS, run=report.run, site=site):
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
    with store.transaction(f"recording the privacy report of {site}") as db:
        db.upsert(
            PRIVACY_REPORTS,
            run=report.run,
            site=site,
            round=report.round,
            training_epsilon=report.training_epsilon,
            held_out_epsilon=report.held_out_epsilon,
            delta=report.delta,
            disjoint=report.disjoint,
            unit=report.unit,
            colluders=report.colluders,
            unmasked_epsilon=report.unmasked_epsilon,
        )
    return has_fallen


def _find_highest(*epsilons: float | None) -> float | None:
    return max((one for one in epsilons if one is not None), default=None)


def load_reports(store: Store, run: str) -> dict[str, PrivacyReport]:
    """Return the latest report of each site."""
    rows = map(dict, store.select(PRIVACY_REPORTS, run=run))
    return {row.pop("site"): PrivacyReport(**row | {"disjoint": bool(row["disjoint"])}) for row in rows}


def find_producer(store: Store, sha256: str) -> str | None:
    """Return the oldest run, deleted or not, that trained the model with this digest."""
    rows = store.query(_select_producer, sha256=sha256)
    return rows[0]["id"] if rows else None


def list_latest_work(store: Store, run: str) -> list[tuple[str, str, str, int]]:
    """Return each (site, phase, participation status) of a run, with the last round in which it occurred."""
    rows = store.query(
        lambda: (
            select(_PART.site, _PART.phase, _PART.verdict, func.max(_PART.round).label("round"))
            .where(matching(PARTICIPATIONS, "run", phase=("prepare", "train", "evaluate")))
            .group_by(_PART.site, _PART.phase, _PART.verdict)
        ),
        run=run,
    )
    return [(row["site"], row["phase"], row["verdict"], row["round"]) for row in rows]


def list_unevaluated(store: Store, run: str, plan: Plan, reports: Mapping[str, PrivacyReport]) -> tuple[str, ...]:
    """Return the sites that report no evaluation and have sent only empty ones, as without held-out records."""
    silent = {site for site, report in reports.items() if report.held_out_epsilon is None}
    # A masked evaluation looks empty too, except where the site states the noise that it has chosen.
    states_noise = plan.example_privacy is not None and plan.evaluation.privacy is None
    if not silent or (plan.evaluation.is_pooled and not states_noise):
        return ()
    return tuple(sorted(silent.intersection(row["site"] for row in store.query(_select_unevaluated, run=run))))


def load_lineage(store: Store, run: str) -> str:
    """Return the lineage of a run's initial model as JSON, or "" if no known run produced that model."""
    return str(store.select(RUNS, "lineage", id=run)[0][0])


def _select_unevaluated() -> Select[str]:
    is_empty = matching(PARTICIPATIONS, num_examples=0, metrics="{}", privacy_json="")
    answers = select(_PART.site).where(matching(PARTICIPATIONS, "run", phase="evaluate", verdict="accepted"))
    return answers.group_by(_PART.site).having(func.count(case((~is_empty, _PART.site))) == 0)


def _select_producer() -> Select[str]:
    aggregated = select(ROUNDS.c.run).where(ROUNDS.c.model_sha256 == bindparam("sha256"))
    at_site = select(_PART.run).where(matching(PARTICIPATIONS, "sha256", phase=("train", "mix", "unite")))
    trained = RUNS.c.id.in_(aggregated.union(at_site)) & (RUNS.c.initial_sha256 != bindparam("sha256"))
    return select(RUNS.c.id).where(trained).order_by(RUNS.c.created, RUNS.c.id).limit(1)
