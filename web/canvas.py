"""A standalone SVG drawing. It uses attributes instead of CSS, so that vector editors show it as browsers do."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable
from dataclasses import dataclass
from xml.etree.ElementTree import Element, SubElement, tostring

from ..core.output import escape
from .axes import Axis

FONT_SIZE = 12
LINE_HEIGHT = 15
MARGIN = 14
GREY = "#777777"

Point = tuple[float, float]


@dataclass(frozen=True, slots=True)
class Frame:
    """The plotting area of a figure, and its axes."""

    left: float
    top: float
    width: float
    height: float
    across: Axis
    up: Axis

    @property
    def bottom(self) -> float:
        return self.top + self.height

    def to_x(self, value: float) -> float:
        return self.left + self.across.place(value) * self.width

    def to_y(self, value: float) -> float:
        return self.bottom - self.up.place(value) * self.height

    def place(self, points: Iterable[Point]) -> list[Point]:
        """Convert values to coordinates. A value beyond an axis is drawn at its end."""
        return [(self.to_x(x), self.to_y(y)) for x, y in points]


class Canvas:
    """Collects shapes and text. Keyword arguments are SVG attributes, with underscores for hyphens."""

    def __init__(self, title: str) -> None:
        self._root = Element("svg", xmlns="http://www.w3.org/2000/svg", role="img")
        self._root.attrib |= {"font-family": "Arial, Helvetica, sans-serif", "font-size": str(FONT_SIZE)}
        SubElement(self._root, "title").text = escape(title)
        self.add("rect", width="100%", height="100%", fill="white")

    def add(self, tag: str, **attributes: str | float) -> Element:
        """Add an element."""
        texts = {key: value if isinstance(value, str) else f"{round(value, 2):g}" for key, value in attributes.items()}
        return SubElement(self._root, tag, {key.replace("_", "-"): value for key, value in texts.items()})

    def draw_line(self, *points: Point, stroke: str = "black", **attributes: str | float) -> None:
        """Draw a line through the points."""
        self.add("polyline", points=_format_points(points), fill="none", stroke=stroke, **attributes)

    def draw_area(self, *points: Point, **attributes: str | float) -> None:
        """Fill a polygon."""
        self.add("polygon", points=_format_points(points), **attributes)

    def write(self, x: float, y: float, *lines: str, anchor: str = "start", **attributes: str | float) -> None:
        """Write lines of text, the first of which is centred on the height ``y``."""
        for index, line in enumerate(lines):
            baseline = y + index * LINE_HEIGHT + FONT_SIZE / 3
            self.add("text", x=x, y=baseline, text_anchor=anchor, **attributes).text = escape(line)

    def draw_x_axis(self, frame: Frame, label: str) -> float:
        """Draw the horizontal axis, and return the height at which its label ends."""
        self.draw_line((frame.left, frame.bottom), (frame.left + frame.width, frame.bottom))
        for value, text in frame.across.ticks:
            self.draw_line((frame.to_x(value), frame.bottom), (frame.to_x(value), frame.bottom + 5))
            self.write(frame.to_x(value), frame.bottom + 15, text, anchor="middle")
        lines = wrap(label, frame.width)
        self.write(frame.left + frame.width / 2, frame.bottom + 35, *lines, anchor="middle")
        return frame.bottom + 28 + LINE_HEIGHT * len(lines)

    def draw_y_axis(self, frame: Frame, label: str) -> None:
        """Draw the vertical axis, which needs 60 pixels to the left of the frame."""
        self.draw_line((frame.left, frame.top), (frame.left, frame.bottom))
        for value, text in frame.up.ticks:
            self.draw_line((frame.left - 5, frame.to_y(value)), (frame.left, frame.to_y(value)))
            self.write(frame.left - 8, frame.to_y(value), text, anchor="end")
        turn = f"translate({frame.left - 52:g} {frame.top + frame.height / 2:g}) rotate(-90)"
        self.write(0, 0, label, anchor="middle", transform=turn)

    def annotate(self, frame: Frame, text: str, *, is_left: bool) -> None:
        """Write a text in a lower corner of the frame."""
        lines = wrap(text, frame.width - 2 * MARGIN) if text else []
        x, anchor = (frame.left + MARGIN, "start") if is_left else (frame.left + frame.width, "end")
        self.write(x, frame.bottom - LINE_HEIGHT * len(lines), *lines, anchor=anchor)

    def finish(self, right: float, bottom: float) -> str:
        """Return the SVG, with a margin beyond the given edges."""
        width, height = round(right + MARGIN), round(bottom + MARGIN)
        self._root.attrib |= {"width": str(width), "height": str(height), "viewBox": f"0 0 {width} {height}"}
        return tostring(self._root, encoding="unicode")


def measure(text: str) -> float:
    """Estimate the width of a text in pixels, erring on the wide side."""
    return FONT_SIZE * sum(map(_measure_character, text))


def wrap(text: str, width: float) -> list[str]:
    """Break a text into lines that fit a width, at spaces if possible. Nothing is cut off."""
    lines, line = [], ""
    for character in escape(text):
        line += character
        if measure(line) > width:
            end = line.rfind(" ") + 1 or len(line) - 1
            lines.append(line[:end].rstrip())
            line = line[end:]
    return [*lines, line] if line or not lines else lines


def _measure_character(character: str) -> float:
    if character in "MWmw@%…—" or unicodedata.east_asian_width(character) in "WF":
        return 1.0
    if character in " .,:;'|!()[]/-ijlftr":
        return 0.34
    return 0.76 if character.isupper() else 0.59 if character.isascii() else 0.68


def _format_points(points: Iterable[Point]) -> str:
    return " ".join(f"{x:.2f},{y:.2f}" for x, y in points)
