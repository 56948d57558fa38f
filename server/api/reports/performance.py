"""ROC curves and calibration plots."""

from __future__ import annotations

from ....privacy.analytics.analyses.results import Figure, Table
from ....web.axes import Axis, fit_axis
from .canvas import GREY, MARGIN, Canvas, Frame
from .series import read_numbers

SIZE = 300
COLOUR = "#0072b2"


def draw_roc(figure: Figure, table: Table) -> str:
    """Return an ROC curve as SVG."""
    points = sorted((x, y) for x, y in read_numbers(figure, table, "x", "y") if x is not None and y is not None)
    canvas, frame = _draw_square(figure, fit_axis(0, 1), "Sensitivity")
    if points:
        canvas.draw_line(*frame.place([(0, 0), *points, (1, 1)]), stroke=COLOUR, stroke_width=1.8)
    return _finish(canvas, frame, figure.x_label or "1 − specificity")


def draw_calibration(figure: Figure, table: Table) -> str:
    """Return a plot of observed against predicted risk as SVG. The axes cover only the risks that occur."""
    rows = read_numbers(figure, table, "x", "y", "low", "high")
    largest = max((number for row in rows for number in row if number is not None), default=0)
    canvas, frame = _draw_square(figure, fit_axis(0, min(largest, 1) if largest > 0 else 1), "Observed risk (95% CI)")
    for x, y, low, high in rows:
        if x is None or y is None:
            continue
        if low is not None and high is not None:
            canvas.draw_line(*frame.place([(x, low), (x, high)]), stroke=COLOUR, stroke_width=1.3)
        canvas.add("circle", cx=frame.to_x(x), cy=frame.to_y(y), r=3.5, fill=COLOUR)
    return _finish(canvas, frame, figure.x_label or "Predicted")


def _draw_square(figure: Figure, axis: Axis, y_label: str) -> tuple[Canvas, Frame]:
    canvas, frame = Canvas(figure.title), Frame(MARGIN + 60, MARGIN, SIZE, SIZE, axis, axis)
    canvas.draw_line(*frame.place([(0, 0), (axis.high, axis.high)]), stroke=GREY, stroke_dasharray="4 3")
    canvas.draw_y_axis(frame, y_label)
    canvas.annotate(frame, figure.annotation, is_left=False)
    return canvas, frame


def _finish(canvas: Canvas, frame: Frame, x_label: str) -> str:
    return canvas.finish(frame.left + SIZE + 10, canvas.draw_x_axis(frame, x_label))
