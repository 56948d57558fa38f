"""Self-contained HTML report of simulated scenarios, with results, learning curves and label distributions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from typing import Literal

import jinja2

from ... import __version__
from ...web.plots import plot_lines
from .figures import compute_figures
from .outcome import CaseResult


def render(outcomes: Sequence[CaseResult], missing: Mapping[str, str]) -> str:
    """Render the report.

    Args:
        outcomes: The results of all cases, grouped by scenario.
        missing: The error message of each case or scenario that could not be simulated.
    """
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("foedus.simulations.scenarios", "."),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
    )
    scenarios = [(scenario, list(results)) for scenario, results in groupby(outcomes, lambda outcome: outcome.scenario)]
    return environment.get_template("report.html").render(
        scenarios=[
            (
                scenario,
                [figure.row for figure in compute_figures(results)],
                _plot_curves(results),
                _plot_partitions(results),
                _list_notices(results),
            )
            for scenario, results in scenarios
        ],
        missing=missing,
        version=__version__,
    )


def _list_notices(outcomes: Sequence[CaseResult]) -> list[str]:
    return list(dict.fromkeys(notice.text for outcome in outcomes for notice in outcome.notices))


def _plot_curves(outcomes: Sequence[CaseResult]) -> str:
    """Plot the evaluation metric of each case's first run, by round or, if time is measured, by seconds."""
    metric = outcomes[0].case.plan.evaluation.metric
    over: Literal["round", "seconds"] = "seconds" if outcomes[0].case.measure == "seconds" else "round"
    lines = {outcome.name or "run": outcome.histories[0].curve(metric, over) for outcome in outcomes}
    curves = {name: points for name, points in lines.items() if points}
    return plot_lines("", over, metric, curves) if curves else ""


def _plot_partitions(outcomes: Sequence[CaseResult]) -> dict[str, str]:
    """Map the SVG of each distinct partition to the first case that uses it."""
    first: dict[str, str] = {}
    for outcome in outcomes:
        if outcome.holdings:
            first.setdefault(outcome.holdings.svg(), outcome.name)
    return first
