"""Forest plot: one estimate with its interval per row."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from ....metrics.ranks import Floats
from ....web.axes import fit_axis
from ....web.plots import LINE_HEIGHT, REFERENCE_LINE, measure, open_plot, render_svg, wrap
from ..analyses.results import Figure, Table
from .cells import GAP, choose_decimals, format_cell
from .series import read_labels, read_numbers

if TYPE_CHECKING:
    from matplotlib.axes import Axes

WIDTH, GUTTER = 240, 14
MAX_RATIO = 100.0  # the axis ends here, so that one extreme interval does not squeeze the others


def draw_forest(figure: Figure, table: Table) -> str:
    """Return the plot as SVG. An arrow marks an interval that runs past the axis."""
    labels = [wrap(label, 42) for label in read_labels(figure, table, "label")]
    estimates = read_numbers(figure, table, "value", "low", "high")
    columns = {wrap(f"{figure.x_label or 'Estimate'} (95% CI)", 42): [_describe(one) for one in estimates]}
    for heading in [one for one in table.headings if one.format == "p-value"][:1]:
        columns["p"] = [format_cell(cell, "p-value") for cell in table.column(heading.key)]
    heights = np.array([LINE_HEIGHT * (label.count("\n") + 1) + 5 for label in labels])
    y, height = heights.cumsum() - heights / 2, heights.sum() + 3

    with open_plot(WIDTH, height) as axes:
        _draw_estimates(axes, estimates, y, is_ratio=figure.is_ratio)
        x_label = wrap(figure.x_label + (" (log scale)" if figure.is_ratio else ""))
        axes.set(ylim=(height, 0), yticks=[], xlabel=x_label)
        axes.spines["left"].set_visible(False)

        def write(text: str, x: float, y: float, va: str = "center", weight: str = "normal") -> None:
            axes.text(x / WIDTH, y, text, va=va, weight=weight, transform=axes.get_yaxis_transform())

        left, right = -measure(labels) - GUTTER, float(WIDTH + GUTTER)
        for label, middle in zip(labels, y, strict=True):
            write(label, left, middle)
        for title, texts in columns.items():
            write(title, right, -2, "bottom", "bold")
            for text, middle in zip(texts, y, strict=True):
                write(text, right, middle)
            right += measure([title, *texts]) + GUTTER
        # The notes name the reference levels and the units, without which the exported plot cannot be read.
        notes = "\n".join(wrap(note, int(right - left) // 5) for note in table.notes)
        write(notes, left, height + LINE_HEIGHT * (x_label.count("\n") + 3.2), "top")
        return render_svg(axes, figure.title)


def _describe(estimate: Floats) -> str:
    value, low, high = (None if np.isnan(number) else float(number) for number in estimate)
    if value is None:
        return GAP
    if low is None and high is None:
        return f"{value:.4g}"
    texts = [format_cell(number, decimals=choose_decimals(low, high)) for number in (value, low, high)]
    return "{} ({} to {})".format(*texts)


def _draw_estimates(axes: Axes, estimates: Floats, y: Floats, *, is_ratio: bool) -> None:
    null = float(is_ratio)
    estimates = np.where(np.isnan(estimates[:, :1]), np.nan, estimates)
    first, last = float(np.nanmin(estimates, initial=null)), float(np.nanmax(estimates, initial=null))
    if is_ratio:
        first, last = max(first, 1 / MAX_RATIO), min(last, MAX_RATIO)
        axes.set_xscale("log")
        axes.minorticks_off()
    ticks = [value for value, _ in fit_axis(first, last, num_steps=5 if is_ratio else 4).ticks]
    if is_ratio and last / first >= 3:
        digits = (1, 2, 5) if last / first < 150 else (1,)
        ticks = [float(f"{digit}e{power}") for power in range(-2, 3) for digit in digits]
        ticks = ticks[np.searchsorted(ticks, first, "right") - 1 : np.searchsorted(ticks, last) + 1]
    axes.set_xticks(ticks, [f"{tick:.10g}" for tick in ticks])
    axes.set_xlim(first := ticks[0], last := ticks[-1])
    axes.axvline(null, **REFERENCE_LINE)
    value, low, high = estimates.clip(first, last).T
    is_inside, is_reference = value == estimates[:, 0], np.isnan(low) & np.isnan(high)
    axes.hlines(y, low, high, color="black", linewidth=1)
    for x, shown, marker, fill in (
        (np.full_like(y, first), (estimates < first).any(axis=1), "<", "black"),
        (np.full_like(y, last), (estimates > last).any(axis=1), ">", "black"),
        (value, is_inside & ~is_reference, "s", "black"),
        (value, is_inside & is_reference, "s", "white"),
    ):
        axes.scatter(x[shown], y[shown], 20, fill, marker=marker, edgecolors="black", clip_on=False, zorder=3)
