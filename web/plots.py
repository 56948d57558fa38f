"""Standalone SVG figures, drawn with Matplotlib. Sizes are in points.

Matplotlib takes a quarter of a second to import, so only these functions import it.
"""

from __future__ import annotations

import io
import textwrap
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from xml.dom import minidom

from ..core.extras import explain_imports
from ..core.output import escape

if TYPE_CHECKING:
    from matplotlib.axes import Axes

FONT_SIZE = 9
LINE_HEIGHT = 12
# Okabe and Ito's colours suit colour-blind readers, and the dashes suit greyscale print.
COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#000000")
DASHES = ("-", "--", ":", "-.")
REFERENCE_LINE: dict[str, Any] = {"color": "grey", "linestyle": "--", "linewidth": 0.8}
_STYLE = {
    "axes.formatter.useoffset": False,
    "axes.spines.right": False,
    "axes.spines.top": False,
    "font.size": FONT_SIZE,
    "legend.frameon": False,
    "svg.fonttype": "none",  # keeps text as text
    "svg.hashsalt": "foedus",  # makes the IDs reproducible
    "text.parse_math": False,  # a label may contain dollar signs
}


@contextmanager
def open_plot(width: float, height: float) -> Iterator[Axes]:
    """Yield axes of the given size. The user's Matplotlib settings do not apply inside the block."""
    with explain_imports():
        from matplotlib import style
        from matplotlib.figure import Figure

    with style.context(["default", _STYLE]), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")  # the viewer's fonts draw the text
        yield Figure((width / 72, height / 72)).add_axes((0, 0, 1, 1))


def render_svg(axes: Axes, title: str) -> str:
    """Return the figure, with all that lies around its axes. Call it inside ``open_plot``.

    Styles become attributes, because a style sheet would apply to the whole of a page that includes the figure.
    """
    text, metadata = io.StringIO(), dict.fromkeys(("Creator", "Date", "Format", "Type"))
    axes.figure.figure.savefig(text, format="svg", bbox_inches="tight", pad_inches=0.15, metadata=metadata)
    document = minidom.parseString(text.getvalue())  # noqa: S318 - Matplotlib has escaped all text
    svg, definitions, sheet = (document.getElementsByTagName(tag)[0] for tag in ("svg", "defs", "style"))
    definitions.removeChild(sheet)
    for element in svg.getElementsByTagName("*"):
        for name, _, value in (rule.partition(": ") for rule in element.getAttribute("style").split("; ") if rule):
            element.setAttribute(name, value)
        for name in {"style", "font-family", "id" if element.tagName == "g" else ""} & {*element.attributes.keys()}:
            element.removeAttribute(name)
    for name, value in ("role", "img"), ("font-family", "Arial, Helvetica, sans-serif"), ("stroke-linejoin", "round"):
        svg.setAttribute(name, value)
    svg.insertBefore(document.createElement("title"), svg.firstChild).appendChild(
        document.createTextNode(escape(title))
    )
    return svg.toxml()


def wrap(text: str, width: int = 50) -> str:
    """Escape a text's control codes, and break it into lines of ``width`` characters."""
    return textwrap.fill(escape(text), width)


def measure(texts: Iterable[str]) -> float:
    """Return the width of the longest line."""
    from matplotlib.font_manager import FontProperties
    from matplotlib.textpath import text_to_path

    lines, font = (line for text in texts for line in text.splitlines()), FontProperties()
    return max((text_to_path.get_text_width_height_descent(line, font, False)[0] for line in lines), default=0)


def choose_style(index: int) -> dict[str, Any]:
    """Return the colour and dashes of a series."""
    return {"color": COLOURS[index % len(COLOURS)], "linestyle": DASHES[index % len(DASHES)]}


def plot_lines(title: str, x_label: str, y_label: str, lines: Mapping[str, Sequence[tuple[float, float]]]) -> str:
    """Return named series as SVG. The legend lists them by their final values."""
    with open_plot(310, 250) as axes:
        drawn = {
            name: axes.plot(*zip(*points, strict=True), marker="o" * (len(points) == 1), **choose_style(index))[0]
            for index, (name, points) in enumerate(lines.items())
        }
        names = sorted(lines, key=lambda name: -lines[name][-1][1])
        axes.legend([drawn[name] for name in names], map(wrap, names), loc="upper left", bbox_to_anchor=(1, 1))
        axes.set(title=wrap(title), xlabel=wrap(x_label), ylabel=wrap(y_label))
        axes.locator_params("x", integer=True)
        axes.grid(color="#dddddd")
        return render_svg(axes, title or f"{y_label} by {x_label}")
