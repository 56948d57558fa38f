"""The ROC curves and calibration plots of an analysis."""

from __future__ import annotations

from math import isnan
from typing import TYPE_CHECKING

from ....web.plots import COLOURS, REFERENCE_LINE, open_plot, render_svg, wrap
from ..analyses.results import Figure, Table
from .series import read_numbers

if TYPE_CHECKING:
    from matplotlib.axes import Axes

SIZE = 225


def draw_roc(figure: Figure, table: Table) -> str:
    """Return an ROC curve as SVG."""
    points = sorted((x, y) for x, y in read_numbers(figure, table, "x", "y").clip(0, 1) if not isnan(x + y))
    with open_plot(SIZE, SIZE) as axes:
        if points:
            axes.plot(*zip((0, 0), *points, (1, 1), strict=True), color=COLOURS[0], clip_on=False)
        return _finish(axes, figure, 1, "1 − specificity", "Sensitivity")


def draw_calibration(figure: Figure, table: Table) -> str:
    """Return a plot of observed against predicted risk as SVG. The axes cover only the values that occur."""
    rows = read_numbers(figure, table, "x", "y", "low", "high").clip(0, 1)
    x, y, low, high = rows.T
    with open_plot(SIZE, SIZE) as axes:
        axes.vlines(x, low, high, color=COLOURS[0], linewidth=1, clip_on=False)
        axes.plot(x, y, "o", color=COLOURS[0], markersize=5, clip_on=False)
        largest = min(1.05 * max(rows[rows > 1e-9], default=1), 1)
        return _finish(axes, figure, largest, "Predicted", "Observed risk (95% CI)")


def _finish(axes: Axes, figure: Figure, largest: float, x_label: str, y_label: str) -> str:
    axes.plot((0, largest), (0, largest), **REFERENCE_LINE, zorder=1)
    axes.set(xlim=(0, largest), ylim=(0, largest), xlabel=wrap(figure.x_label or x_label), ylabel=y_label)
    axes.text(1, 0.03, wrap(figure.annotation, 40), ha="right", va="bottom", transform=axes.transAxes)
    return render_svg(axes, figure.title)
