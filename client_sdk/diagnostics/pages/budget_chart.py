"""The geometry of a dataset's ε over time, as a step curve that needs no script."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

from ....web.axes import fit_axis
from ...studies.overview import Budget, BudgetPoint


@dataclass(frozen=True, slots=True)
class BudgetChart:
    """A chart in SVG coordinates.

    Attributes:
        points: The corners of the curve. Charges that fall on the same pixel are merged.
        ticks: The position and label of each tick on the ε axis.
        limit: The position of the budget, if there is one.
        first, last: The first and the last charge on the curve.
    """

    left: ClassVar[int] = 52
    right: ClassVar[int] = 468
    top: ClassVar[int] = 18
    bottom: ClassVar[int] = 160

    points: list[tuple[int, float]]
    ticks: list[tuple[float, str]]
    limit: float | None
    first: BudgetPoint
    last: BudgetPoint


def draw_budget(budget: Budget) -> BudgetChart | None:
    """Lay out the charges before the first release without DP, or return None if there are none."""
    charges = [point for point in budget.points if math.isfinite(point.epsilon)]
    if not charges:
        return None
    axis = fit_axis(0.0, max(charges[-1].epsilon, budget.max_epsilon or 0.0) or 1.0, num_steps=4)
    start, end = charges[0].unix_seconds, max(point.unix_seconds for point in charges)

    def place(epsilon: float) -> float:
        return round(BudgetChart.bottom - axis.place(epsilon) * (BudgetChart.bottom - BudgetChart.top), 1)

    heights, x = {}, BudgetChart.left
    for charge in charges:
        share = (charge.unix_seconds - start) / (end - start) if end > start else 0.0
        x = max(x, round(BudgetChart.left + share * (BudgetChart.right - BudgetChart.left)))  # clocks can step back
        heights[x] = place(charge.epsilon)
    points = [(BudgetChart.left, place(0.0))]
    for x, y in heights.items():
        points += [(x, points[-1][1]), (x, y)]
    points.append((BudgetChart.right, points[-1][1]))
    limit = place(budget.max_epsilon) if budget.max_epsilon else None
    return BudgetChart(points, [(place(value), label) for value, label in axis.ticks], limit, charges[0], charges[-1])


def find_unbounded(budget: Budget) -> BudgetPoint | None:
    """Return the first release without DP, after which no ε holds."""
    return next((point for point in budget.points if math.isinf(point.epsilon)), None)
