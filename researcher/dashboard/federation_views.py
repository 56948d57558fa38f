"""The values of the templates that span the federation: runs, sites and the audit log."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

from ...core.output import rank_metrics
from ...protos.v1 import operations_pb2 as pb
from ...server.api.audit_format import format_fields
from ...server.api.messages import RunProgress
from . import charts
from .parameters import Parameters
from .run_table import Row, Table, arrange, is_minimised, make_row
from .source import Source
from .status import describe_status, describe_wait

Values = dict[str, Any]

MAX_COMPARED = 6  # one colour each
NUM_COMPARED = 3  # by default
EXPIRY_WARNING_SECONDS = 86_400.0  # as in deploy/alerts.yml


async def build_runs(source: Source, parameters: Parameters) -> Values:
    """List the runs, by default the live ones first, and compare the curves of the selected ones."""
    listed = await source.stub.ListRuns(pb.ListRunsRequest())
    summaries = await source.read_summaries(listed)
    rows = [make_row(run, summaries.get(run.id)) for run in listed]
    table = arrange(rows, parameters)
    compared = choose_compared(rows, table, parameters)
    needed = {row.run.id: row.run for row in (*table.rows, *compared)}
    known = dict(zip(needed, await asyncio.gather(*map(source.read_listed, needed.values())), strict=True))
    progress = [known[row.run.id] for row in compared]
    metric = parameters.get_text("metric") or await _choose_metric(source, progress)
    curves = await asyncio.gather(*(source.read_curves(one, metric) for one in progress))
    statuses = {id: describe_status(one) for id, one in known.items()}
    verdicts = {row.run.id: await source.read_verdict(row.run) for row in table.rows}
    values = describe_runs(table, len(rows), compared, curves, metric, parameters)
    waits = {id: describe_wait(one) for id, one in known.items()}
    return values | {"statuses": statuses, "waits": waits, "verdicts": verdicts}


def choose_compared(rows: Sequence[Row], table: Table, parameters: Parameters) -> list[Row]:
    """Return the selected runs, or by default the table's first ones that have the same task."""
    if (chosen := parameters.get_all("compare")) is None:
        return [row for row in table.rows if row.plan.get("task") == table.rows[0].plan.get("task")][:NUM_COMPARED]
    by_id = {row.run.id: row for row in rows}
    return [by_id[id] for id in dict.fromkeys(chosen) if id in by_id][:MAX_COMPARED]


def describe_runs(
    table: Table,
    num_runs: int,
    compared: Sequence[Row],
    curves: Sequence[pb.Curves],
    metric: str,
    parameters: Parameters,
) -> Values:
    """Return the values of the table of runs, and the chart of ``metric`` in the compared runs."""
    series = [
        charts.Series(f"{row.run.name} ({row.run.id[:6]})", charts.collect_metric(one, metric))
        for row, one in zip(compared, curves, strict=True)
    ]
    return {
        "table": table,
        "num_runs": num_runs,
        "is_minimised": is_minimised,
        "compared": [row.run.id for row in compared],
        "is_chosen": parameters.get_all("compare") is not None,
        "max_compared": MAX_COMPARED,
        "metric": metric,
        "metrics": rank_metrics({metric, *(name for one in curves for name in one.metrics)} - {""}),
        "chart": charts.specify(f"Evaluation {metric}", series),
        "lacking": [one.label for one in series if not one.values],
    }


async def build_sites(source: Source, _parameters: Parameters) -> Values:
    """List the sites and operators with their certificates."""
    members = await source.stub.ListSites(pb.ListSitesRequest())
    sites, operators = ([one for one in members if one.role == role] for role in ("site", "operator"))
    return {"sites": sites, "operators": operators, "now": time.time(), "warning_seconds": EXPIRY_WARNING_SECONDS}


async def build_audit(source: Source, parameters: Parameters) -> Values:
    """List a page of the audit log."""
    before, with_rounds = parameters.get_number("before"), bool(parameters.get_number("rounds"))
    page = await source.read_audit(before, with_rounds=with_rounds)
    entries = [(entry, format_fields(entry.fields)) for entry in page.entries]
    return {"page": page, "entries": entries, "before": before, "with_rounds": with_rounds}


async def _choose_metric(source: Source, runs: list[RunProgress]) -> str:
    """Return the plan's metric of the first run that has evaluated it, or else of the first run."""
    planned: list[str] = [one.run.plan["evaluation"]["metric"] for one in runs]
    for one, metric in zip(runs, planned, strict=True):
        if charts.collect_metric(await source.read_curves(one, metric), metric):
            return metric
    return planned[0] if planned else ""
