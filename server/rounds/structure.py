"""Settle the model's structure from the sites' reviews, before the first round of a run with automatic settings."""

from __future__ import annotations

from collections.abc import Collection

from ...algorithms.tuning.run_structure import choose_structure, get_structure, require_right_guess, select_debiasing
from ...core.notice import Notice
from ...core.site_names import format_sites
from ...protos.features import find_required_level
from ...protos.levels import LEVELS, Level, Parties
from ...protos.messages import StudyReview
from ...protos.reviews import fit_review
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Run
from ..studies.review import list_levels, list_reviews


def list_usable_reviews(fed: Federation, run: Run) -> dict[str, StudyReview]:
    """Return the sites' reviews, without a head that the run's level or one of its parties lacks."""
    level = min(run.level or Level.V0_1, Parties(list_levels(fed, run.plan)).level)
    return {site: fit_review(review, level) for site, review in list_reviews(fed, run.id).items()}


def settle_structure(fed: Federation, run: Run, sites: Collection[str]) -> None:
    """Store the structure that most of ``sites`` have observed. A run with a party of an earlier release gets none.

    Raises:
        ConfigError: The run must guess its head, and the sites have observed another.
    """
    if not run.plan.is_tuned or get_structure(run.plan.algorithm) or fed.rounds.last(run.id) is not None:
        return
    reports = {site: review.structure for site, review in list_usable_reviews(fed, run).items() if site in sites}
    level = max(find_required_level(run.plan), Parties(list_levels(fed, run.plan)).level)
    if run.guesses_structure or not LEVELS[level].observes_structure:
        require_right_guess(fed.layout(run.initial_sha256), choose_structure([*filter(None, reports.values())]))
        return
    structure = choose_structure([reports.get(site, "") for site in sites])
    stored = structure
    if run.level and LEVELS[min(level, run.level)].is_debiased:  # earlier releases stored no level
        stored = select_debiasing(run.plan, structure)
    fed.runs.set_structure(run.id, stored)
    if others := sorted(site for site, report in reports.items() if report not in ("", structure)):
        text = (
            f"The model's head or first layer at {format_sites(others)} differs from what the run uses. The automatic "
            "settings follow the majority of the sites, and assume no head without one. Compare the sites' task code."
        )
        record_notice(fed, run.id, Notice("structure_differs", text))
