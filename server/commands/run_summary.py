"""The summary that a submission, a dry run and ``foedus plan check`` print."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable

from ...core.output import escape
from ..api.results import Run, RunReview, RunSummary

_LABEL_WIDTH, _WIDTH = 12, 110


def format_summary(run: RunSummary | RunReview) -> str:
    """Say what a run trains, who learns what, and what it costs."""
    from ...planning.summary import summarise_plan
    from ..monitoring.notice_sources.private_metrics import are_all_private

    private_metrics = are_all_private({notice.code for notice in run.notices})
    if isinstance(run, RunReview):
        private_metrics = {site.metrics for site in run.sites} - {"none"} == {"private"}
    calibrated_rounds = None
    if isinstance(run, Run):
        calibrated_rounds = run.calibrated_rounds
    summary = summarise_plan(run.plan, private_metrics=private_metrics, calibrated_rounds=calibrated_rounds)
    return "\n".join(format_rows(summary.items()))


def format_rows(rows: Iterable[tuple[str, str]]) -> list[str]:
    """Escape and wrap each text beside its label."""
    indent = " " * (_LABEL_WIDTH + 2)
    return [
        textwrap.fill(escape(text), _WIDTH, initial_indent=label.ljust(_LABEL_WIDTH), subsequent_indent=indent)
        for label, text in rows
    ]
