"""The table that compares each site's personal model with the global model, for the CLI, report and dashboard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ....core.metric_direction import GLOBAL_PREFIX
from ....core.output import rank_metrics

NOTICE = "personal_models"  # the code of the notice that every personalised run has
MAX_COMPARED = 3  # metrics
ALL_SITES = "all sites"  # a site's name cannot contain a space

Report = tuple[str, int, Mapping[str, float]]


@dataclass(frozen=True, slots=True)
class Comparison:
    """One evaluation of a personalised run.

    Attributes:
        rows: (site, held-out examples or 0, a (personal, global) pair per metric). The last row is the aggregate.
    """

    round: int
    metrics: list[str]
    rows: list[tuple[str, int, list[tuple[float | None, float | None]]]]


def choose_metrics(names: Iterable[str], main: str) -> list[str]:
    """Return the names of the metrics to compare, without their prefix."""
    return rank_metrics({name.removeprefix(GLOBAL_PREFIX) for name in names}, main.removeprefix(GLOBAL_PREFIX))[
        :MAX_COMPARED
    ]


def compare(round: int, aggregate: Mapping[str, float], reports: Iterable[Report], main: str) -> Comparison:
    """Build the table of one round. Sites whose metrics were masked have no row."""
    metrics = choose_metrics(aggregate, main)
    visible = sorted((report for report in reports if report[2]), key=lambda report: report[0])
    rows = [
        (site, count, [(values.get(name), values.get(GLOBAL_PREFIX + name)) for name in metrics])
        for site, count, values in (*visible, (ALL_SITES, sum(count for _, count, _ in visible), aggregate))
    ]
    return Comparison(round, metrics, rows)


def compare_latest(run: Mapping[str, Any]) -> Comparison | None:
    """Build the table of the latest evaluation from ``run show --json``, if the run is personalised and has one."""
    evaluated: Sequence[Mapping[str, Any]] = [round for round in run["rounds"] if round["evaluation_metrics"]]
    if not evaluated or all(notice["code"] != NOTICE for notice in run.get("notices", ())):
        return None
    round = evaluated[-1]
    reports = (
        (part["site"], part["num_examples"], part["metrics"])
        for part in round["participations"]
        if (part["phase"], part["verdict"]) == ("evaluate", "accepted")
    )
    return compare(round["number"], round["evaluation_metrics"], reports, run["plan"]["evaluation"]["metric"])
