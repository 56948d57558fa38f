"""The ROC curves and calibration plots of an analysis."""

from __future__ import annotations

from ....web.performance import plot_calibration, plot_roc
from ..analyses.results import Figure, Table
from .series import read_numbers


def draw_roc(figure: Figure, table: Table) -> str:
    """Return an ROC curve as SVG."""
    points = sorted((x, y) for x, y in read_numbers(figure, table, "x", "y") if x is not None and y is not None)
    return plot_roc(points, figure.title, figure.annotation, figure.x_label)


def draw_calibration(figure: Figure, table: Table) -> str:
    """Return a plot of observed against predicted risk as SVG."""
    rows = read_numbers(figure, table, "x", "y", "low", "high")
    return plot_calibration(rows, figure.title, figure.annotation, figure.x_label or "Predicted", "Observed risk")
