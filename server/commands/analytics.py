"""``foedus analytics``: ask about the records of all sites."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click

from ...core.output import echo, emit, escape, format_time, json_option, table
from ..monitoring.refusals import group_sites
from .server import ask_server, operator_option

DIGITS = 8


@click.group()
def analytics() -> None:
    """Ask about the records of all sites, of which only the sum is seen (operators).

    \b
    foedus analytics run ages.toml
    foedus analytics ls
    foedus analytics show 3fa9
    """


@analytics.command()
@click.argument("query", type=click.Path(path_type=Path, dir_okay=False))
@operator_option
@json_option
def run(query: Path, operator: Path, as_json: bool) -> None:
    """Put QUERY to the sites and print the answer, each number with the interval that it is good for."""
    from ...core.configuration import load
    from ...privacy.analytics.policy import fit_quantiles
    from ...privacy.analytics.query import Query
    from ..operator import read_answers, run_query

    asked = load(Query, query)
    shown = ask_server(operator, lambda stub: run_query(stub, asked))
    coarser = fit_quantiles(asked, (site.reason for site in shown.sites))
    if shown.state == "failed" and coarser.digest != asked.digest:
        echo("warning: the sites' max_counters allows only coarser quantiles without [noise]; asking again", err=True)
        shown = ask_server(operator, lambda stub: run_query(stub, coarser))
    read_answers(shown)
    _emit(shown, as_json)


@analytics.command("ls")
@operator_option
@json_option
def ls(operator: Path, as_json: bool) -> None:
    """The newest queries, oldest of them first."""
    from ...protos.v1 import operations_pb2

    reply = ask_server(operator, lambda stub: stub.ListQueries(operations_pb2.ListQueriesRequest()))
    rows = [(q.id, q.name, q.state, format_time(q.created_unix_seconds), q.reason) for q in reply.queries]
    text = table(("ID", "NAME", "STATE", "CREATED", "REASON"), rows)
    emit([_summary(q) for q in reply.queries], text, as_json=as_json)


@analytics.command()
@click.argument("id")
@operator_option
@json_option
def show(id: str, operator: Path, as_json: bool) -> None:
    """One query: its answer, and what became of each site."""
    from ..operator import show_query

    _emit(ask_server(operator, lambda stub: show_query(stub, id)), as_json)


def _emit(shown: Any, as_json: bool) -> None:
    answer = json.loads(shown.answer_json) if shown.answer_json else None
    sites = [{"site": s.site, "verdict": s.verdict, "code": s.code, "reason": s.reason} for s in shown.sites]
    data = _summary(shown) | {"query": json.loads(shown.query_json), "answer": answer, "sites": sites}
    lines = [f"query {shown.id} ({shown.name}) is {shown.state}" + (f": {shown.reason}" if shown.reason else "")]
    if answer is not None:
        lines += ["", _numbers(answer), "", _terms(answer), *_list_caveats(answer)]
    groups = group_sites(
        (s.site, (s.verdict, s.code, s.reason)) for s in shown.sites if s.verdict != "accepted" or s.reason
    )
    if others := [(names, *reason) for names, reason in groups]:
        lines += ["", table(("SITE", "VERDICT", "CODE", "REASON"), others)]
    emit(data, "\n".join([escape(lines[0]), *lines[1:]]), as_json=as_json)


def _numbers(answer: dict[str, Any]) -> str:
    rows = [
        (
            f"{found['kind']} {one['label']}" if found["kind"] in ("top", "histogram") else one["label"],
            found["column"],
            *(_shown(one[end]) for end in ("value", "low", "high")),
            _shown(found["num_records"]),
        )
        for found in answer["answers"]
        for one in (*found["estimates"], *_list_unmatched(found))
    ]
    return table(("QUESTION", "COLUMN", "VALUE", "FROM", "TO", "RECORDS"), rows)


def _list_unmatched(found: dict[str, Any]) -> list[dict[str, Any]]:
    return [found["unmatched"] | {"label": "(no category)"}] if "unmatched" in found else []


def _list_caveats(answer: dict[str, Any]) -> list[str]:
    lines = [
        f"warning: some values of {found['column']!r} matched no category, so the counts may be too low; "
        "'foedus site preview --query' lists them at a site"
        for found in answer["answers"]
        if any(one["low"] != 0 for one in _list_unmatched(found))
    ]
    if any(found["kind"] in ("sum", "mean", "variance", "quantile") for found in answer["answers"]):
        lines.insert(0, "any value outside a question's low..high was counted as low or high")
    return lines


def _terms(answer: dict[str, Any]) -> str:
    if answer["epsilon"] is None:
        return f"from {answer['num_sites']} sites, without noise; the true value lies between FROM and TO"
    cost = f"ε = {answer['epsilon']:.4g} at δ = {answer['delta']:g} for each person"
    return f"from {answer['num_sites']} sites, with noise: {cost}; within FROM and TO to about 95 %"


def _shown(value: float | None) -> str:
    if value is None:
        return "withheld"
    return f"{value:.0f}" if 10**DIGITS <= abs(value) < 1e15 else f"{value:.{DIGITS}g}"


def _summary(shown: Any) -> dict[str, Any]:
    return {
        "id": shown.id,
        "name": shown.name,
        "state": shown.state,
        "reason": shown.reason,
        "created": shown.created_unix_seconds,
        "finished": shown.finished_unix_seconds or None,
    }
