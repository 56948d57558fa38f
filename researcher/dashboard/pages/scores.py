"""The map of each site's updates by round: counted or not used by the aggregation rule, and how it scored."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ....server.monitoring.notice_sources.weights import EXPLANATION, LOW_WEIGHT, relate_weights
from ....server.storage.records import EXCLUDED

FULL_SHADE = 100.0  # multiple of the round's median score at which a cell is darkest
FAINTEST = 0.08  # minimum shade, which keeps every cell visible
OUTLYING = 10.0  # multiple of the round's median score from which an update is highlighted


@dataclass(frozen=True, slots=True)
class Cell:
    """One update. ``place`` is the index of its round, and ``shade`` is in [0, 1].

    Rules such as Multi-Krum exclude some updates in every round, so only an ``outlying`` score is highlighted.
    """

    place: int
    shade: float
    excluded: bool
    tooltip: str
    outlying: bool = False


@dataclass(frozen=True, slots=True)
class Row:
    """The updates of one site. ``median_score`` is None if the rule assigns no scores."""

    site: str
    num_excluded: int
    median_score: float | None
    cells: tuple[Cell, ...]

    @property
    def num_outlying(self) -> int:
        """Number of updates with an outlying score."""
        return sum(cell.outlying for cell in self.cells)


def score_map(rounds: Sequence[Mapping[str, Any]]) -> list[Row]:
    """Build the map from ``run show --json`` rounds. It is empty if no update was scored or excluded."""
    cells: dict[str, list[Cell]] = {}
    scores: dict[str, list[float]] = {}
    for place, round in enumerate(rounds):
        scored = [p for p in round["participations"] if p["phase"] == "train" and _reached_rule(p)]
        all_scores = [p["score"] for p in scored if p["score"] is not None] or [0.0]
        median, most = statistics.median(all_scores), max(all_scores)
        for part in scored:
            score, excluded = part["score"], part["verdict"] == "rejected"
            excluded |= score is not None and part["weight"] == 0  # a member of an excluded group is not rejected
            tooltip = f"round {round['number']}: " + ("excluded" if excluded else "counted")
            if score is not None:
                tooltip += f", score {score:.3g}"
                scores.setdefault(part["site"], []).append(score)
            outlying = score is not None and median > 0 and score >= OUTLYING * median
            cell = Cell(place, _shade(score, median, most), excluded, tooltip, outlying)
            cells.setdefault(part["site"], []).append(cell)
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


def plot_weights(rounds: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the values of the macro ``weight_table``, from the same rounds as ``score_map``."""
    entries = ((one["number"], part["site"], part["weight"]) for one in rounds for part in one["participations"])
    return {"sites": relate_weights(entries), "low": LOW_WEIGHT, "explanation": EXPLANATION}


def is_unselected(code: str, reason: str) -> bool:
    """Return whether the rule merely preferred other updates, rather than finding a fault such as too large a norm."""
    return code == EXCLUDED and reason.startswith("excluded by ")


def _reached_rule(part: Mapping[str, Any]) -> bool:
    return part["verdict"] == "accepted" or part["score"] is not None or part["code"] == EXCLUDED


def _shade(score: float | None, median: float, most: float) -> float:
    """Scale a score logarithmically from the round's median to ``FULL_SHADE`` times it, or linearly if that is 0."""
    if score is None:
        return FAINTEST
    if median > 0:
        share = math.log(max(score, median) / median) / math.log(FULL_SHADE)
    else:
        share = score / most if most > 0 else 0.0
    return min(1.0, max(FAINTEST, share))
