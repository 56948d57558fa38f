"""One self-contained HTML page about simulated scenarios: figures beside the published ones, curves, who held what."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Literal

import jinja2

from ... import __version__
from .chart import line_chart
from .figures import compute_figures
from .outcome import CaseResult


def render(outcomes: Sequence[CaseResult], missing: Mapping[str, str]) -> str:
    """The page.

    Args:
        outcomes: of all cases; those of a scenario one after the other.
        missing: why a scenario was not simulated, by its name.
    """
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("foedus.simulations.scenarios", "."),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
    )
    scenarios = [(scenario, list(of_it)) for scenario, of_it in groupby(outcomes, lambda outcome: outcome.scenario)]
    return environment.get_template("report.html").render(
        scenarios=[
            (
                scenario,
                [figure.row for figure in compute_figures(of_it)],
                _learning(of_it),
                _pictures(of_it),
                _list_notices(of_it),
            )
            for scenario, of_it in scenarios
        ],
        missing=missing,
        version=__version__,
    )


def _list_notices(outcomes: Sequence[CaseResult]) -> list[str]:
    return list(dict.fromkeys(notice.text for outcome in outcomes for notice in outcome.notices))


def _learning(outcomes: Sequence[CaseResult]) -> str:
    """The watched metric of each case's first run, by round, or by seconds where they are what counts."""
    metric = outcomes[0].case.plan.evaluation.metric
    over: Literal["round", "seconds"] = "seconds" if outcomes[0].case.measure == "seconds" else "round"
    lines = {outcome.name or "run": outcome.histories[0].curve(metric, over) for outcome in outcomes}
    drawn = {name: points for name, points in lines.items() if points}
    return line_chart("", over, metric, drawn) if drawn else ""


def _pictures(outcomes: Sequence[CaseResult]) -> dict[str, str]:
    """Who held what, each partition once, with the first case that has it."""
    first: dict[str, str] = {}
    for outcome in outcomes:
        if outcome.holdings:
            first.setdefault(outcome.holdings.svg(), outcome.name)
    return first
