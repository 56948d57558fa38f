"""Settle the model's structure from the sites' reviews, before the first round of a run with automatic settings."""

from __future__ import annotations

from collections.abc import Collection

from ...algorithms.tuning.run_structure import choose_structure, get_structure, select_debiasing
from ...core.notice import Notice
from ...core.site_names import format_sites
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Run
from ..studies.review import list_reviews


def settle_structure(fed: Federation, run: Run, sites: Collection[str]) -> None:
    """Store the structure that most of ``sites`` have observed."""
    if not run.plan.is_tuned or get_structure(run.plan.algorithm) or fed.rounds.last(run.id) is not None:
        return
    reports = {site: review.structure for site, review in list_reviews(fed, run.id).items() if site in sites}
    structure = choose_structure([reports.get(site, "") for site in sites])
    fed.runs.set_structure(run.id, select_debiasing(run.plan, structure))
    if others := sorted(site for site, report in reports.items() if report not in ("", structure)):
        text = (
            f"The model's head or first layer at {format_sites(others)} differs from what the run uses. The automatic "
            "settings follow the majority of the sites, and assume no head without one. Compare the sites' task code."
        )
        record_notice(fed, run.id, Notice("structure_differs", text))
