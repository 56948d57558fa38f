"""Survival curves as steps, with confidence bands and a table of the numbers at risk."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from ....web.axes import Axis, fit_axis
from ....web.canvas import LINE_HEIGHT, MARGIN, Canvas, Frame, Point, measure, wrap
from ..analyses.results import Figure, Table
from .cells import format_cell
from .series import read_labels, read_numbers

WIDTH, HEIGHT = 500, 300
LABEL_WIDTH = 190
SWATCH_WIDTH = 28
# Okabe and Ito's colours suit colour-blind readers, and the dashes suit greyscale print.
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000")
DASHES = ("none", "7 3", "2 2", "9 3 2 3")


class _Step(NamedTuple):
    time: float
    value: float | None
    low: float | None
    high: float | None
    at_risk: float | None


def draw_survival(figure: Figure, table: Table) -> str:
    """Return the plot as SVG. A curve has a gap where its values are suppressed."""
    groups: dict[str, list[_Step]] = {}
    rows = read_numbers(figure, table, *_Step._fields)
    for group, (time, *others) in zip(read_labels(figure, table, "group"), rows, strict=True):
        if time is not None:
            groups.setdefault(group, []).append(_Step(time, *others))
    steps = [step for curve in groups.values() for step in curve]
    count_width = max((measure(format_cell(step.at_risk, "count")) for step in steps), default=0)
    across = _fit_time_axis(sorted({step.time for step in steps}), count_width)
    labels = [wrap(group, LABEL_WIDTH) for group in groups]
    label_width = max((measure(line) for lines in labels for line in lines), default=0)
    left = MARGIN + max(SWATCH_WIDTH + 6 + label_width, 100) + count_width / 2 + 12
    frame = Frame(left, MARGIN, WIDTH, HEIGHT, across, fit_axis(0, 1))

    canvas = Canvas(figure.title)
    for index, curve in enumerate(groups.values()):
        _draw_band(canvas, frame, curve, COLOURS[index % len(COLOURS)])
    canvas.draw_y_axis(frame, "Survival probability (95% CI)")
    canvas.annotate(frame, figure.annotation, is_left=True)
    y = canvas.draw_x_axis(frame, figure.x_label or "Time") + 8
    canvas.write(MARGIN, y, "Number at risk", font_weight="bold")
    y += LINE_HEIGHT + 4
    for index, (lines, curve) in enumerate(zip(labels, groups.values(), strict=True)):
        colour, dashes = COLOURS[index % len(COLOURS)], DASHES[index % len(DASHES)]
        start = [_Step(0, 1, 1, 1, None)] if curve[0].time > 0 else []
        swatch: list[Point] = [(MARGIN, y), (MARGIN + SWATCH_WIDTH, y)]
        for points in [swatch, *map(frame.place, _trace([(step.time, step.value) for step in start + curve]))]:
            canvas.draw_line(*points, stroke=colour, stroke_width=1.8, stroke_dasharray=dashes)
        canvas.write(MARGIN + SWATCH_WIDTH + 6, y, *lines)
        at_risk = {step.time: format_cell(step.at_risk, "count") for step in curve}
        for time, _ in across.ticks:
            canvas.write(frame.to_x(time), y, at_risk.get(time, ""), anchor="middle")
        y += LINE_HEIGHT * len(lines) + 4
    return canvas.finish(left + WIDTH + max(count_width / 2, 14), y - LINE_HEIGHT / 2)


def _fit_time_axis(times: Sequence[float], count_width: float) -> Axis:
    """Put ticks only at times of the grid, since the numbers at risk are known only there."""
    axis = fit_axis(min([0, *times]), max([0, *times]), padded=False, num_steps=7)
    if {value for value, _ in axis.ticks} <= {0, *times} and count_width < WIDTH / 8:
        return axis
    spacing = max([44, count_width, *(measure(f"{time:g}") for time in times)]) + 12
    chosen = [0.0]
    for time in times:
        if (axis.place(time) - axis.place(chosen[-1])) * WIDTH >= spacing:
            chosen.append(time)
    return replace(axis, ticks=tuple((time, f"{time:g}") for time in chosen))


def _draw_band(canvas: Canvas, frame: Frame, curve: Sequence[_Step], colour: str) -> None:
    lows = _trace([(step.time, None if step.high is None else step.low) for step in curve])
    highs = _trace([(step.time, None if step.low is None else step.high) for step in curve])
    for low, high in zip(lows, highs, strict=True):
        canvas.draw_area(*frame.place([*low, *reversed(high)]), fill=colour, fill_opacity=0.15)


def _trace(values: Sequence[tuple[float, float | None]]) -> list[list[Point]]:
    """Return the corners of a step function, whose values hold until the next time. Each gap starts a new line."""
    ends = [time for time, _ in values[1:]] + [values[-1][0]]
    lines = []
    for _, run in groupby(zip(values, ends, strict=True), key=lambda step: step[0][1] is None):
        if corners := [(time, value) for (start, value), end in run if value is not None for time in (start, end)]:
            lines.append(corners)
    return lines
