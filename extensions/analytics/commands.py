"""``foedus analytics``: federated analytics queries."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import click

from ...core.output import echo, emit, escape, force_option, format_time, json_option, print_warning, table
from ...errors import EXIT_FAILED, ConfigError, RunStateError
from ...server.api.results import QueryResult
from ...server.commands.server import open_client, operator_option
from ...server.monitoring.refusals import group_sites

DIGITS = 8  # significant digits of a printed value

report_option = click.option(
    "--report",
    metavar="FOLDER",
    type=click.Path(path_type=Path, file_okay=False),
    help="Write the results of analyses to this folder, as an HTML report and CSV files.",
)


@click.group()
def analytics() -> None:
    """Run federated analytics queries and statistical analyses.

    Statistics are computed with secure aggregation, so the server sees only totals over the sites.

    \b
    foedus analytics run ages.toml
    foedus analytics run study.toml --report study
    foedus analytics ls
    foedus analytics show 3fa9
    """


@analytics.command()
@click.argument("query", type=click.Path(path_type=Path, dir_okay=False))
@report_option
@force_option
@operator_option
@json_option
def run(query: Path, report: Path | None, overwrite: bool, operator: Path, as_json: bool) -> None:
    """Run the QUERY file and print its results. The exit status is 1 if one of its analyses has failed."""
    from ...server.api.inputs import load_query
    from .reports import check_report_folder

    requested = load_query(query)
    if report is not None:  # before the query spends any privacy budget
        _require_analyses(bool(requested.analyses))
        check_report_folder(report, overwrite=overwrite)
    result = open_client(operator).run_query(requested, warn=print_warning, progress=_print_progress)
    _emit(result, report, overwrite, as_json)


@analytics.command("ls")
@operator_option
@json_option
def ls(operator: Path, as_json: bool) -> None:
    """List the latest queries, oldest first."""
    queries = open_client(operator).queries()
    rows = [(q.id, q.name, q.state, q.submitter or "-", format_time(q.created), q.reason) for q in queries]
    text = table(("ID", "NAME", "STATE", "SUBMITTER", "CREATED", "REASON"), rows)
    emit([q.summarise() for q in queries], text, as_json=as_json)


@analytics.command()
@click.argument("id")
@report_option
@force_option
@operator_option
@json_option
def show(id: str, report: Path | None, overwrite: bool, operator: Path, as_json: bool) -> None:
    """Show a query's results or progress, and which sites are missing."""
    result = open_client(operator).show_query(id)
    if report is not None:
        _require_analyses("analyses" in result.query)
        if result.results is None:
            raise RunStateError(f"query {result.id} has no results for a report: its state is {result.state!r}")
    _emit(result, report, overwrite, as_json)


@analytics.command()
@click.argument("id")
@operator_option
@json_option
def cancel(id: str, operator: Path, as_json: bool) -> None:
    """End a waiting or running query without results. Privacy budget that it has spent stays spent."""
    query = open_client(operator).cancel_query(id)
    emit(query.summarise(), f"query {query.id} is cancelled", as_json=as_json)


def _require_analyses(has_analyses: bool) -> None:
    if not has_analyses:
        raise ConfigError("--report is for a query with [[analyses]]", hint="use --json for the results of questions")


def _print_progress(text: str) -> None:
    echo(escape(text), err=True)


def _emit(message: QueryResult, report: Path | None, overwrite: bool, as_json: bool) -> None:
    data = message.to_json()
    answer = data["answer"]
    lines = [
        f"query {message.id} ({message.name}) is {message.state}" + (f": {message.reason}" if message.reason else "")
    ]
    if message.submitter:
        lines.append(f"submitted by {escape(message.submitter)}")
    if answer is not None:
        lines += ["", _format_results(answer), "", _describe_accuracy(answer), *_list_caveats(answer)]
    if message.progress:
        lines.append(f"at {escape(message.progress)}")
    if (results := message.results) is not None:
        from .reports import format_results, write_report

        lines += ["", format_results(results)]
        if report is not None:
            data["report"] = str(write_report(results, report, overwrite=overwrite))
            lines += ["", f"wrote {escape(data['report'])}"]
    groups = group_sites(
        (s.site, (s.verdict, s.code, s.reason)) for s in message.sites if s.verdict != "accepted" or s.reason
    )
    if others := [(names, *reason) for names, reason in groups]:
        lines += ["", table(("SITE", "STATUS", "CODE", "REASON"), others)]
    emit(data, "\n".join([escape(lines[0]), *lines[1:]]), as_json=as_json)
    if results is not None and any(result.problem for result in results.results):
        sys.exit(EXIT_FAILED)


def _format_results(answer: dict[str, Any]) -> str:
    rows = [
        (
            f"{result['kind']} {estimate['label']}" if result["kind"] in ("top", "histogram") else estimate["label"],
            result["column"],
            *(_format_value(estimate[end]) for end in ("value", "low", "high")),
            _format_value(result["num_records"]),
        )
        for result in answer["answers"]
        for estimate in (*result["estimates"], *_list_unmatched(result))
    ]
    return table(("STATISTIC", "COLUMN", "VALUE", "FROM", "TO", "RECORDS"), rows)


def _list_unmatched(result: dict[str, Any]) -> list[dict[str, Any]]:
    return [result["unmatched"] | {"label": "(no category)"}] if "unmatched" in result else []


def _list_caveats(answer: dict[str, Any]) -> list[str]:
    lines = [
        f"warning: some values of {result['column']!r} matched no category, so the counts may be too low; "
        "'foedus site preview --query' lists them at a site"
        for result in answer["answers"]
        if any(estimate["low"] != 0 for estimate in _list_unmatched(result))
    ]
    if any(result["kind"] in ("sum", "mean", "variance", "quantile") for result in answer["answers"]):
        lines.insert(0, "any value outside a statistic's low..high was counted as low or high")
        if answer["epsilon"] is not None:
            lines.insert(1, "any value that is not a number was counted as missing")
    return lines + [f"warning: {escape(text)}" for text in answer.get("warnings", ())]


def _describe_accuracy(answer: dict[str, Any]) -> str:
    if answer["epsilon"] is None:
        return f"from {answer['num_sites']} sites, without noise; the true value lies between FROM and TO"
    cost = f"ε = {answer['epsilon']:.4g} at δ = {answer['delta']:g} for each person at one site"
    cost += ", or each row if its data name no person"
    return f"from {answer['num_sites']} sites, with noise: {cost}; FROM and TO are an approximate 95% interval"


def _format_value(value: float | None) -> str:
    if value is None:
        return "withheld"
    return f"{value:.0f}" if 10**DIGITS <= abs(value) < 1e15 else f"{value:.{DIGITS}g}"
