"""Federated analytics: statistics over the records of many sites, computed by secure aggregation.

A ``Query`` defines how each site encodes its records as integer counters, and how their sum is decoded.
"""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .analyses.method import Exposure, Records
    from .analyses.results import Result, Results
    from .answer import Answers
    from .derived import list_formulas
    from .flow import describe_flow
    from .misfits import add_misfit_counts, make_misfit_count, read_misfit_counts
    from .policy_review import find_refusal
    from .query import Profile, Quantile, Query, Question, compute_shape
    from .reports import check_report_folder, format_results, write_report
    from .selection import select_records
    from .server.analyses import describe_progress
    from .server.runner import QueryRunner
    from .sessions import Total, require_session
    from .simulation import simulate_analysis
    from .site.dry_review import review_statistics
    from .site.findings import review_query
    from .site.preview_analyses import format_analyses
    from .site.preview_query import preview_query
    from .site.records import read_records
    from .site.responder import QueryMasker
    from .steps import fit_to_sites
    from .submission import check_submission, warn_of_undefined
else:
    __getattr__ = export_lazily(__name__)
