"""SVG charts for the results pages, drawn with Matplotlib.

Each chart has an opaque white background, so it is legible on light and dark pages. Its text stays text, which keeps
the file small and searchable. The same figures always give the same file.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

# A figure, or a mean and its standard deviation. None was not measured.
Value = float | tuple[float, float] | None
# The values by series, and then by category.
Series = Mapping[str, Mapping[str, Value]]

WIDTH_INCHES = 7.5
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#555555", "#56b4e9", "#8c564b", "#000000")
MARKERS = "os^Dvx+*p"
STYLE = {
    "svg.fonttype": "none",
    "svg.hashsalt": "foedus",
    "font.sans-serif": ["DejaVu Sans", "Arial"],
    "font.size": 9,
    "axes.titlesize": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.axisbelow": True,
    "grid.color": "#e4e4e4",
    "legend.frameon": False,
}


def draw_lines(
    path: Path, panels: Mapping[str, Series], x_label: str, *, log: bool = False, order: Sequence[str] = ()
) -> None:
    """Draw one line per series over evenly spaced categories. A panel's title names its y axis.

    ``order`` lists the series of several charts, so that each series has the same colour in all of them.
    """
    names, columns = _list_series(panels), min(2, len(panels))
    order = order or names
    rows = math.ceil(len(panels) / columns)
    with _open_figure(path, 0.8 + 2.4 * rows) as figure:
        for number, (title, series) in enumerate(panels.items(), 1):
            axes, categories = figure.add_subplot(rows, columns, number), _list_categories(series)
            for name, values in series.items():
                means, deviations = _split_values(values, categories)
                style = {"color": COLOURS[order.index(name)], "marker": MARKERS[order.index(name)], "fillstyle": "none"}
                axes.errorbar(categories, means, deviations, label=name, elinewidth=0.7, **style)
            axes.set(title=title, xlabel=x_label, yscale="log" if log else "linear")
            axes.grid(axis="y")
        _add_legend(figure, names)


def draw_bars(path: Path, panels: Mapping[str, Series], number_format: str) -> None:
    """Draw horizontal bars with their values, grouped by category. The panels share the categories of the first."""
    names, categories = _list_series(panels), _list_categories(next(iter(panels.values())))
    thickness = 0.8 / len(names)
    with _open_figure(path, 0.8 + len(categories) * (0.12 + 0.15 * len(names))) as figure:
        row = figure.subplots(1, len(panels), sharey=True, squeeze=False)[0]
        for axes, (title, series) in zip(row, panels.items(), strict=True):
            for name, values in series.items():
                means, deviations = _split_values(values, categories)
                places = np.arange(len(categories)) + thickness * (names.index(name) - (len(names) - 1) / 2)
                colour, errors = COLOURS[names.index(name)], {"xerr": deviations, "error_kw": {"elinewidth": 0.7}}
                bars = axes.barh(places, means, thickness, label=name, color=colour, **errors)
                labels = ["" if np.isnan(mean) else format(mean, number_format) for mean in means]
                axes.bar_label(bars, labels, padding=3, fontsize=8)
            axes.set(title=title, xticks=[], xmargin=0.15, ylim=(len(categories) - 0.5, -0.5))
            axes.set_yticks(range(len(categories)), categories)
            axes.autoscale(axis="x")
            axes.spines["bottom"].set_visible(False)
        _add_legend(figure, names)


def draw_heatmap(path: Path, title: str, rows: Series, limits: tuple[float, float]) -> None:
    """Draw a table of values, coloured from red at the lower limit to white at the upper one."""
    columns = _list_categories(rows)
    values = np.array([_split_values(row, columns)[0] for row in rows.values()])
    with _open_figure(path, 1.0 + 0.23 * len(rows)) as figure:
        axes: Axes = figure.add_subplot()
        # Half-transparent colours keep black text legible.
        axes.pcolormesh(values, cmap="Reds_r", vmin=limits[0], vmax=limits[1], alpha=0.6)
        for (y, x), value in np.ndenumerate(values):
            axes.text(x + 0.5, y + 0.5, "–" if np.isnan(value) else f"{value:.1f}", ha="center", va="center")
        headings = [column.replace(" ", "\n").replace("-", "-\n") for column in columns]
        axes.set_xticks(np.arange(len(columns)) + 0.5, headings, fontsize=8)
        axes.set_yticks(np.arange(len(rows)) + 0.5, list(rows))
        axes.tick_params(length=0, labeltop=True, labelbottom=False)
        axes.set(title=title, frame_on=False, ylim=(len(rows), 0))


@contextmanager
def _open_figure(path: Path, height_inches: float) -> Iterator[Figure]:
    # Imported late, so that Matplotlib does not count in the memory of a benchmark's processes.
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    with rc_context(STYLE):
        figure = Figure((WIDTH_INCHES, height_inches), layout="constrained")
        yield figure
        figure.savefig(path, facecolor="white", metadata={"Date": None, "Creator": None})


def _add_legend(figure: Figure, names: list[str]) -> None:
    if len(names) > 1:
        handles = {handle.get_label(): handle for axes in figure.axes for handle in axes.containers}
        figure.legend([handles[name] for name in names], names, loc="outside lower center", ncols=3 + (len(names) == 4))


def _list_series(panels: Mapping[str, Series]) -> list[str]:
    return list(dict.fromkeys(name for series in panels.values() for name in series))


def _list_categories(series: Series) -> list[str]:
    return list(dict.fromkeys(category for values in series.values() for category in values))


def _split_values(values: Mapping[str, Value], categories: list[str]) -> tuple[np.ndarray, np.ndarray | None]:
    """Return the means, with NaN for those missing, and the deviations if there are any."""
    pairs = [value if isinstance(value, tuple) else (value, 0.0) for value in map(values.get, categories)]
    means, deviations = np.array(pairs, float).T
    return means, deviations if deviations.any() else None
