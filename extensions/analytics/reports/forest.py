"""Forest plot: one estimate with its interval per row."""

from __future__ import annotations

import math
from collections.abc import Sequence

from ....web.axes import Axis, fit_axis
from ....web.canvas import GREY, LINE_HEIGHT, MARGIN, Canvas, Frame, measure, wrap
from ..analyses.results import Figure, Table
from .cells import GAP, choose_decimals, format_cell
from .series import read_labels, read_numbers

LABEL_WIDTH = 260
PLOT_WIDTH = 320
GUTTER = 24
MAX_RATIO = 100.0  # the axis ends here, so that one extreme interval does not squeeze the others

Estimate = tuple[float | None, float | None, float | None]  # value, low, high


def draw_forest(figure: Figure, table: Table) -> str:
    """Return the plot as SVG. An arrow marks an interval that runs past the axis."""
    labels = [wrap(label, LABEL_WIDTH) for label in read_labels(figure, table, "label")]
    estimates: list[Estimate] = read_numbers(figure, table, "value", "low", "high")  # type: ignore[assignment]
    texts = [_describe(*estimate) for estimate in estimates]
    if figure.is_ratio:
        estimates = [(_log(value), _log(low), _log(high)) for value, low, high in estimates]
    numbers = [0.0, *(number for estimate in estimates for number in estimate if number is not None)]
    axis = _fit_log_axis(numbers) if figure.is_ratio else fit_axis(min(numbers), max(numbers), num_steps=4)

    heading = wrap(f"{figure.x_label or 'Estimate'} (95% CI)", LABEL_WIDTH)
    heights = [LINE_HEIGHT * len(lines) + 7 for lines in labels]
    left = MARGIN + max((measure(line) for lines in labels for line in lines), default=0) + GUTTER
    frame = Frame(left, MARGIN + LINE_HEIGHT * len(heading) + 4, PLOT_WIDTH, sum(heights) + 4, axis, axis)
    right = left + PLOT_WIDTH + GUTTER

    canvas = Canvas(figure.title)
    canvas.write(right, MARGIN + LINE_HEIGHT / 2, *heading, font_weight="bold")
    canvas.draw_line((frame.to_x(0), frame.top), (frame.to_x(0), frame.bottom), stroke=GREY, stroke_dasharray="4 3")
    top, middles = frame.top, []
    for lines, estimate, text, height in zip(labels, estimates, texts, heights, strict=True):
        canvas.write(MARGIN, top + 11, *lines)
        canvas.write(right, top + height / 2, text)
        _draw_estimate(canvas, frame, top + height / 2, estimate)
        middles.append(top + height / 2)
        top += height
    bottom = canvas.draw_x_axis(frame, figure.x_label + (" (log scale)" if figure.is_ratio else ""))
    edge = _draw_p_values(canvas, table, right + 1.06 * max(map(measure, [*heading, *texts])), middles)
    # The notes name the reference levels and the units, without which the exported plot cannot be read.
    notes = [line for note in table.notes for line in wrap(note, edge - MARGIN)]
    canvas.write(MARGIN, bottom + LINE_HEIGHT, *notes)
    return canvas.finish(edge, bottom + LINE_HEIGHT * (len(notes) + 0.5 * bool(notes)))


def _describe(value: float | None, low: float | None, high: float | None) -> str:
    if value is None:
        return GAP
    if low is None and high is None:
        return f"{value:.4g}"
    texts = [format_cell(number, decimals=choose_decimals(low, high)) for number in (value, low, high)]
    return "{} ({} to {})".format(*texts)


def _draw_p_values(canvas: Canvas, table: Table, left: float, middles: Sequence[float]) -> float:
    """Write the table's p-values, if it has any, and return the right edge of the figure."""
    key = next((heading.key for heading in table.headings if heading.format == "p-value"), None)
    if key is None:
        return left
    right = left + GUTTER + measure("<0.001")
    canvas.write(right, MARGIN + LINE_HEIGHT / 2, "p", anchor="end", font_weight="bold")
    for cell, y in zip(table.column(key), middles, strict=True):
        canvas.write(right, y, format_cell(cell, "p-value"), anchor="end")
    return right


def _draw_estimate(canvas: Canvas, frame: Frame, y: float, estimate: Estimate) -> None:
    value, low, high = estimate
    if value is None:
        return
    if low is not None and high is not None:
        canvas.draw_line((frame.to_x(low), y), (frame.to_x(high), y), stroke_width=1.3)
    ends = [number for number in estimate if number is not None]
    for end in min(ends), max(ends):
        if not frame.across.low <= end <= frame.across.high:
            x, inward = frame.to_x(end), 7 if end < 0 else -7
            canvas.draw_area((x, y), (x + inward, y - 4), (x + inward, y + 4))
    if frame.across.low <= value <= frame.across.high:
        fill = "white" if low is None and high is None else "black"
        canvas.add("rect", x=frame.to_x(value) - 3, y=y - 3, width=6, height=6, fill=fill, stroke="black")


def _log(ratio: float | None) -> float | None:
    return None if ratio is None else math.log(max(ratio, 1e-300))


def _fit_log_axis(logs: Sequence[float]) -> Axis:
    """Return an axis of natural logarithms, whose ticks are round ratios."""
    limit = math.log(MAX_RATIO)
    low, high = math.exp(min(0, max(min(logs), -limit))), math.exp(max(0, min(max(logs), limit)))
    if high / low < 3:
        ticks = [value for value, _ in fit_axis(low, high).ticks]
    else:
        digits = (1, 2, 5) if high / low < 150 else (1,)
        rounded = [float(f"{digit}e{power}") for power in range(-3, 4) for digit in digits]
        first = max(value for value in rounded if value <= low * (1 + 1e-9))
        last = min(value for value in rounded if value >= high * (1 - 1e-9))
        ticks = [value for value in rounded if first <= value <= last]
    marks = tuple((math.log(value), f"{value:.10g}") for value in ticks)
    return Axis(marks[0][0], marks[-1][0], marks)
