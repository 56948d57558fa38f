"""The values of the templates that span the federation: runs, sites and the audit log."""

from __future__ import annotations

import asyncio
import json
import time
from typing import Any

from ...core.output import rank_metrics
from ...protos.v1 import operations_pb2 as pb
from ..api.audit_format import format_fields
from ..api.messages import read_audit_entry
from . import charts
from .parameters import Parameters
from .source import Source
from .status import describe_status

Values = dict[str, Any]

RUNS_PER_PAGE = 15
MAX_COMPARED = 6  # one colour each
NUM_COMPARED = 3  # by default
EXPIRY_WARNING_SECONDS = 86_400.0  # as in deploy/alerts.yml
LIVE = ("queued", "running", "paused")


async def build_runs(source: Source, parameters: Parameters) -> Values:
    """List the runs, live ones first, and compare the curves of the selected ones."""
    listed = (await source.stub.ListRuns(pb.ListRunsRequest())).runs
    runs = sorted(listed, key=lambda run: (run.state not in LIVE, -run.created_unix_seconds))
    last_page = max(0, len(runs) - 1) // RUNS_PER_PAGE
    page = min(parameters.get_number("page"), last_page)
    shown = await asyncio.gather(*map(source.read_listed, runs[page * RUNS_PER_PAGE :][:RUNS_PER_PAGE]))
    rows: list[Values] = [
        {"run": one.run, "plan": json.loads(one.run.plan_json), "status": describe_status(one)} for one in shown
    ]
    chosen = parameters.get_all("compare")
    if chosen is None:
        chosen = [row["run"].id for row in rows if row["plan"]["task"] == rows[0]["plan"]["task"]][:NUM_COMPARED]
    compared = [run for run in runs if run.id in chosen][:MAX_COMPARED]
    known = {one.run.id: one for one in shown}
    progress = [known.get(run.id) or await source.read_listed(run) for run in compared]
    metric = parameters.get_text("metric") or await _choose_metric(source, progress)
    curves = await asyncio.gather(*(source.read_curves(one, metric) for one in progress))
    series = [
        charts.Series(f"{run.name} ({run.id[:6]})", charts.collect_metric(one, metric))
        for run, one in zip(compared, curves, strict=True)
    ]
    return {
        "rows": rows,
        "page": page,
        "last_page": last_page,
        "compared": [run.id for run in compared],
        "max_compared": MAX_COMPARED,
        "metric": metric,
        "metrics": rank_metrics({metric, *(name for one in curves for name in one.metrics)} - {""}),
        "chart": charts.specify(f"Evaluation {metric}", series),
        "lacking": [one.label for one in series if not one.values],
    }


async def build_sites(source: Source, _parameters: Parameters) -> Values:
    """List the sites and operators with their certificates."""
    members = (await source.stub.ListSites(pb.ListSitesRequest())).sites
    sites, operators = ([one for one in members if one.role == role] for role in ("site", "operator"))
    return {"sites": sites, "operators": operators, "now": time.time(), "warning_seconds": EXPIRY_WARNING_SECONDS}


async def build_audit(source: Source, parameters: Parameters) -> Values:
    """List a page of the audit log."""
    before, with_rounds = parameters.get_number("before"), bool(parameters.get_number("rounds"))
    page = await source.read_audit(before, with_rounds=with_rounds)
    entries = [(entry, format_fields(read_audit_entry(entry).fields)) for entry in page.entries] if page else []
    return {"page": page, "entries": entries, "before": before, "with_rounds": with_rounds}


async def _choose_metric(source: Source, runs: list[pb.RunProgress]) -> str:
    """Return the plan's metric of the first run that has evaluated it, or else of the first run."""
    planned: list[str] = [json.loads(one.run.plan_json)["evaluation"]["metric"] for one in runs]
    for one, metric in zip(runs, planned, strict=True):
        if charts.collect_metric(await source.read_curves(one, metric), metric):
            return metric
    return planned[0] if planned else ""
