"""Survival curves as steps, with confidence bands and a table of the numbers at risk."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from ....web.axes import fit_axis
from ....web.plots import LINE_HEIGHT, choose_style, measure, open_plot, render_svg, wrap
from ..analyses.results import Figure, Table
from .cells import format_cell
from .series import read_labels, read_numbers

WIDTH, HEIGHT = 375, 225
SWATCH_WIDTH = 22


def draw_survival(figure: Figure, table: Table) -> str:
    """Return the plot as SVG. A curve has a gap where its values are suppressed."""
    rows = read_numbers(figure, table, "time", "value", "low", "high", "at_risk")
    has_time = ~np.isnan(rows[:, 0])
    rows, groups = rows[has_time], np.array(read_labels(figure, table, "group"), object)[has_time]
    labels = {group: wrap(group, 30) for group in groups}
    counts = {
        (group, time): format_cell(None if np.isnan(count) else float(count), "count")
        for group, (time, *_, count) in zip(groups, rows, strict=True)
    }
    with open_plot(WIDTH, HEIGHT) as axes:
        axes.set(ylim=(0, 1), xlabel=wrap(figure.x_label or "Time", 75), ylabel="Survival probability (95% CI)")
        axes.text(0.03, 0.03, wrap(figure.annotation, 70), va="bottom", transform=axes.transAxes)
        count_width = measure(set(counts.values()))
        limits, ticks = _choose_ticks(sorted({0.0, *rows[:, 0]}), count_width)
        axes.set_xticks(ticks, [f"{tick:g}" for tick in ticks])
        axes.set_xlim(limits)

        # The table's positions are shares of the width and the height of the axes.
        left = -(max(SWATCH_WIDTH + 5 + measure(labels.values()), 75) + count_width / 2 + 8) / WIDTH
        line = LINE_HEIGHT / HEIGHT
        y = -line * (axes.get_xlabel().count("\n") + 3.5)
        axes.text(left, y, "Number at risk", weight="bold", va="center", transform=axes.transAxes)
        for index, (group, label) in enumerate(labels.items()):
            style, curve = choose_style(index), rows[groups == group, :4]
            curve = np.vstack([(0, 1, 1, 1), curve]) if curve[0, 0] > 0 else curve
            # Each row's values hold until the next time, also if that row's are suppressed.
            times, (value, low, high) = curve[:, 0].repeat(2)[1:], curve[:, 1:].clip(0, 1).repeat(2, 0)[:-1].T
            axes.fill_between(times, low, high, color=style["color"], alpha=0.15, linewidth=0)
            axes.plot(times, value, **style, clip_on=False)
            height = line * (label.count("\n") + 1.3)
            y -= height / 2 + (0 if index else 0.65 * line)
            axes.plot((left, left + SWATCH_WIDTH / WIDTH), (y, y), **style, clip_on=False, transform=axes.transAxes)
            axes.text(left + (SWATCH_WIDTH + 5) / WIDTH, y, label, va="center", transform=axes.transAxes)
            for tick in ticks:
                axes.text(tick, y, counts.get((group, tick), ""), ha="center", va="center")
            y -= height / 2
        return render_svg(axes, figure.title)


def _choose_ticks(times: Sequence[float], count_width: float) -> tuple[tuple[float, float], list[float]]:
    """Return the limits of the time axis and its ticks. The numbers at risk are known only at ``times``."""
    axis = fit_axis(times[0], times[-1], padded=False, num_steps=7)
    ticks = [value for value, _ in axis.ticks]
    if not set(ticks) <= set(times) or count_width >= WIDTH / 8:
        spacing, ticks = max(33, count_width, measure(f"{time:g}" for time in times)) + 9, [0.0]
        for time in times:
            if (axis.place(time) - axis.place(ticks[-1])) * WIDTH >= spacing:
                ticks.append(time)
    return (axis.low, axis.high), ticks
