"""The summary that a submission, a dry run and ``foedus plan check`` print."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Mapping
from functools import partial
from typing import Any

from ...core.output import escape
from ...core.parameters import TOTAL_EPSILON
from ...plan import DEFAULT_EPSILON
from ...server.api.results import Run, RunReview, RunSummary

_LABEL_WIDTH, _WIDTH = 12, 110


def format_summary(run: RunSummary | RunReview) -> str:
    """Say what a run trains, who learns what, and what it costs."""
    from ...planning.summary import summarise_plan
    from ...server.monitoring.notice_sources.private_metrics import are_all_private

    private_metrics = are_all_private({notice.code for notice in run.notices})
    if isinstance(run, RunReview):
        private_metrics = {site.metrics for site in run.sites} - {"none"} == {"private"}
    calibrated_rounds = None
    if isinstance(run, Run):
        calibrated_rounds = run.calibrated_rounds
    summary = summarise_plan(run.plan, private_metrics=private_metrics, calibrated_rounds=calibrated_rounds)
    if isinstance(run, RunReview):
        may_spend = any(site.has_budget or site.absence for site in run.sites)
    else:
        may_spend = run.state in ("queued", "running", "paused")
    if may_spend:
        summary = summarise_budget(run.plan) | summary
    return "\n".join(format_rows(summary.items()))


def summarise_budget(plan: Mapping[str, Any]) -> dict[str, str]:
    """Say what DP-SGD leaves of a typical budget. This uses the plan alone, because sites do not report theirs."""
    from ...privacy.accounting.remainder import as_gaussian, find_remainder

    privacy = plan["privacy"] or {}
    total = (plan["training"].get("parameters") or {}).get(TOTAL_EPSILON)
    is_tabular = isinstance(total, float) and total > 0
    cost = total if is_tabular else privacy.get("target_epsilon")
    if privacy.get("unit") != "example" or not cost or not plan["rounds"]:
        return {}
    if plan["evaluation"]["every"] and plan["evaluation"].get("privacy"):
        cost = max(cost, plan["evaluation"]["privacy"].get("target_epsilon") or 0)
    budget, delta = max(cost, DEFAULT_EPSILON), privacy["delta"]
    find = partial(find_remainder, budget=budget, delta=delta, accountant="rdp" if is_tabular else "pld")
    text = f"After this study, a site with an unused privacy budget of ε = {budget:g} has "
    if left := find([as_gaussian(cost, delta)]):
        text += f"about ε = {left:g} left. A budget never renews."
    else:
        text += "nothing left. A budget never renews."
        text += f" With target_epsilon = {find((), count=3):g}, two more studies would fit."
    if plan["evaluation"]["every"] and not is_tabular:
        text += " This assumes that held-out records are not trained on."
    return {"budget": f"{text} ε protects one record, or one person if the site's data names people."}


def format_rows(rows: Iterable[tuple[str, str]]) -> list[str]:
    """Escape and wrap each text beside its label."""
    indent = " " * (_LABEL_WIDTH + 2)
    return [
        textwrap.fill(escape(text), _WIDTH, initial_indent=label.ljust(_LABEL_WIDTH), subsequent_indent=indent)
        for label, text in rows
    ]
