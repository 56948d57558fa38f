"""ROC curves and calibration plots, as SVG."""

from __future__ import annotations

from collections.abc import Sequence

from .axes import Axis, fit_axis
from .canvas import GREY, MARGIN, Canvas, Frame, Point

SIZE = 300
COLOUR = "#0072b2"


def plot_roc(points: Sequence[Point], title: str, annotation: str, x_label: str = "") -> str:
    """Return the ROC curve through (1 − specificity, sensitivity) points as SVG."""
    canvas, frame = _draw_square(title, annotation, fit_axis(0, 1), "Sensitivity")
    if points:
        canvas.draw_line(*frame.place([(0, 0), *points, (1, 1)]), stroke=COLOUR, stroke_width=1.8)
    return _finish(canvas, frame, x_label or "1 − specificity")


def plot_calibration(
    rows: Sequence[Sequence[float | None]], title: str, annotation: str, x_label: str, y_label: str
) -> str:
    """Return (predicted, observed, low, high) rows as SVG. The axes cover only the values that occur."""
    largest = max((number for row in rows for number in row if number is not None), default=0)
    axis = fit_axis(0, min(largest, 1) if largest > 0 else 1)
    canvas, frame = _draw_square(title, annotation, axis, f"{y_label} (95% CI)")
    for x, y, low, high in rows:
        if x is None or y is None:
            continue
        if low is not None and high is not None:
            canvas.draw_line(*frame.place([(x, low), (x, high)]), stroke=COLOUR, stroke_width=1.3)
        canvas.add("circle", cx=frame.to_x(x), cy=frame.to_y(y), r=3.5, fill=COLOUR)
    return _finish(canvas, frame, x_label)


def _draw_square(title: str, annotation: str, axis: Axis, y_label: str) -> tuple[Canvas, Frame]:
    canvas, frame = Canvas(title), Frame(MARGIN + 60, MARGIN, SIZE, SIZE, axis, axis)
    canvas.draw_line(*frame.place([(0, 0), (axis.high, axis.high)]), stroke=GREY, stroke_dasharray="4 3")
    canvas.draw_y_axis(frame, y_label)
    canvas.annotate(frame, annotation, is_left=False)
    return canvas, frame


def _finish(canvas: Canvas, frame: Frame, x_label: str) -> str:
    return canvas.finish(frame.left + SIZE + 10, canvas.draw_x_axis(frame, x_label))
