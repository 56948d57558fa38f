"""One self-contained HTML page about a run: for a board to read and an archive to keep.

A run's scores as a picture: a row for each site, a cell for each round.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import jinja2

from ... import __version__
from ...core.output import format_time
from ..monitoring.refusals import group_sites
from ..storage.records import EXCLUDED
from .run_format import format_notice

FULL_SHADE = 100.0  # times the round's median score
FAINTEST = 0.08  # a cell that is there can be seen


@dataclass(frozen=True, slots=True)
class Cell:
    """What became of one update. ``shade`` is in [0, 1]; ``place`` is that of its round among the run's."""

    place: int
    shade: float
    excluded: bool
    tooltip: str


@dataclass(frozen=True, slots=True)
class Row:
    """One site: how often it was left out, its median score (None without scores), and its cells."""

    site: str
    num_excluded: int
    median_score: float | None
    cells: tuple[Cell, ...]


def score_map(rounds: Sequence[Mapping[str, Any]]) -> list[Row]:
    """The rows by site name, from the rounds of ``foedus run show --json``.

    There are none where the rule gave no scores and left nobody out.
    """
    cells: dict[str, list[Cell]] = {}
    scores: dict[str, list[float]] = {}
    for place, round in enumerate(rounds):
        judged = [p for p in round["participations"] if p["phase"] == "train" and _judged(p)]
        all_scores = [p["score"] for p in judged if p["score"] is not None]
        for part in judged:
            score, left_out = part["score"], part["verdict"] == "rejected"
            told = f"round {round['number']}: " + ("left out" if left_out else "counted")
            if score is not None:
                told += f", score {score:.3g}"
                scores.setdefault(part["site"], []).append(score)
            cells.setdefault(part["site"], []).append(Cell(place, _shade(score, all_scores), left_out, told))
    if not scores and not any(cell.excluded for row in cells.values() for cell in row):
        return []
    return [
        Row(
            site=site,
            num_excluded=sum(cell.excluded for cell in row),
            median_score=statistics.median(scores[site]) if site in scores else None,
            cells=tuple(row),
        )
        for site, row in sorted(cells.items())
    ]


def _judged(part: Mapping[str, Any]) -> bool:
    return part["verdict"] == "accepted" or part["score"] is not None or part["code"] == EXCLUDED


def _shade(score: float | None, all_scores: Sequence[float]) -> float:
    """Logarithmic from the round's median score to ``FULL_SHADE`` times that; linear where the median is 0."""
    if score is None:
        return FAINTEST
    median, most = statistics.median(all_scores), max(all_scores)
    if median > 0:
        share = math.log(max(score, median) / median) / math.log(FULL_SHADE)
    else:
        share = score / most if most > 0 else 0.0
    return min(1.0, max(FAINTEST, share))


WIDTH, HEIGHT = 640, 200
CELL, CELLS_WIDTH = 14, 460


def render(run: Mapping[str, Any]) -> str:
    """The page for a run as ``foedus run show --json`` gives it. Every text in it is escaped."""
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("foedus.server.commands", "."), autoescape=True, undefined=jinja2.StrictUndefined
    )
    environment.filters["moment"] = format_time
    environment.filters["format_notice"] = format_notice
    rounds = [r for r in run["rounds"] if r["evaluation_metrics"]]
    names = sorted({name for r in rounds for name in r["evaluation_metrics"]})
    curves = [
        (
            name,
            *_curve([(r["number"], r["evaluation_metrics"][name]) for r in rounds if name in r["evaluation_metrics"]]),
        )
        for name in names
    ]
    return environment.get_template("report.html").render(
        run=run,
        curves=curves,
        sites=_sites(run["rounds"]),
        refusals=_group_refusals(run["rounds"]),
        scores=score_map(run["rounds"]),
        across=min(CELL, CELLS_WIDTH / max(1, len(run["rounds"]))),
        cell=CELL,
        version=__version__,
        width=WIDTH,
        height=HEIGHT,
    )


def _group_refusals(rounds: Sequence[Mapping[str, Any]]) -> list[tuple[str, dict[str, Any]]]:
    """Return (round numbers, row) for what was not counted, with one row for equal reasons."""
    keys = ("phase", "verdict", "code", "reason", "score")
    numbers: dict[tuple[str, tuple[Any, ...]], list[str]] = {}
    for round in rounds:
        parts = (p for p in round["participations"] if p["verdict"] not in ("accepted", "asked"))
        for group in group_sites((p["site"], tuple(p[key] for key in keys)) for p in parts):
            numbers.setdefault(group, []).append(str(round["number"]))
    return [
        (", ".join(found), dict(zip(keys, values, strict=True), site=sites))
        for (sites, values), found in numbers.items()
    ]


def _curve(points: Sequence[tuple[int, float]]) -> tuple[str, float, float, float]:
    """SVG polyline points, and the least, greatest and last value."""
    xs, ys = [x for x, _ in points], [y for _, y in points]
    low, high = min(ys), max(ys)
    across, up = max(xs[-1] - xs[0], 1), (high - low) or 1.0
    line = " ".join(f"{(x - xs[0]) / across * WIDTH:.1f},{HEIGHT - (y - low) / up * HEIGHT:.1f}" for x, y in points)
    return line, low, high, ys[-1]


def _sites(rounds: Sequence[Mapping[str, Any]]) -> list[tuple[str, int, int, int]]:
    """(name, rounds asked, rounds counted, examples last reported) of each site."""
    found: dict[str, tuple[int, int, int]] = {}
    for round in rounds:
        for part in round["participations"]:
            if part["phase"] == "train":
                asked, counted, examples = found.get(part["site"], (0, 0, 0))
                accepted = part["verdict"] == "accepted"
                found[part["site"]] = (asked + 1, counted + accepted, part["num_examples"] if accepted else examples)
    return [(name, *values) for name, values in sorted(found.items())]
