"""SVG line charts for the reports of scenarios."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from html import escape

WIDTH, HEIGHT = 640, 420
LEFT, RIGHT, TOP, BOTTOM = 60, 170, 40, 50  # margins, in pixels
NAME_HEIGHT, LETTER_WIDTH = 13, 6  # of the series labels
COLOURS = ("#4e79a7", "#f28e2b", "#e15759", "#76b7b2", "#59a14f", "#b6992d", "#b07aa1", "#ff9da7", "#9c755f", "#79706e")

Points = Sequence[tuple[float, float]]


def line_chart(title: str, x_title: str, y_title: str, lines: Mapping[str, Points]) -> str:
    """Draw named series on linear axes, with integer x ticks."""
    xs, ys = _split_coordinates(lines)
    to_x, to_y = _linear_scale(min(xs), max(xs), *X_RANGE), _linear_scale(min(ys), max(ys), *Y_RANGE)
    x_axis, y_axis = (to_x, _choose_ticks(min(xs), max(xs), min_step=1)), (to_y, _choose_ticks(min(ys), max(ys)))
    return _draw(title, x_title, y_title, lines, x_axis, y_axis)


X_RANGE, Y_RANGE = (LEFT, WIDTH - RIGHT), (HEIGHT - BOTTOM, TOP)

Axis = tuple[Callable[[float], float], Iterable[float]]  # value-to-pixel mapping and tick values


def _draw(title: str, x_title: str, y_title: str, lines: Mapping[str, Points], x_axis: Axis, y_axis: Axis) -> str:
    """Draw the chart, with series labels on the right in the order of their final values."""
    (to_x, x_ticks), (to_y, y_ticks) = x_axis, y_axis
    width = max(WIDTH, WIDTH - RIGHT + 10 + LETTER_WIDTH * max(map(len, lines)))
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" font-family="sans-serif">',
        f'<rect width="{width}" height="{HEIGHT}" fill="white"/>',
        _text(LEFT, 20, title, size=14),
        _text((LEFT + WIDTH - RIGHT) / 2, HEIGHT - 12, x_title, anchor="middle"),
        _text(LEFT, TOP - 6, y_title),
    ]
    for x in x_ticks:
        parts += [_line(to_x(x), TOP, to_x(x), HEIGHT - BOTTOM)]
        parts += [_text(to_x(x), HEIGHT - BOTTOM + 16, _format_tick(x), anchor="middle")]
    for y in y_ticks:
        parts += [
            _line(LEFT, to_y(y), WIDTH - RIGHT, to_y(y)),
            _text(LEFT - 6, to_y(y) + 4, _format_tick(y), anchor="end"),
        ]
    label_y = math.inf
    colours = dict(zip(lines, COLOURS * len(lines), strict=False))
    for number, (name, points) in enumerate(sorted(lines.items(), key=lambda line: line[1][-1][1]), 1):
        colour = colours[name]
        path = " ".join(f"{to_x(x):.1f},{to_y(y):.1f}" for x, y in points)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="1.5"/>')
        if len(points) == 1:
            parts.append(f'<circle transform="translate({path})" r="3" fill="{colour}"/>')
        highest = TOP + (len(lines) - number) * NAME_HEIGHT  # leaves room for the labels above
        label_y = max(min(to_y(points[-1][1]) + 4, label_y - NAME_HEIGHT), highest)
        parts.append(_text(WIDTH - RIGHT + 8, label_y, name, colour=colour))
    return "\n".join([*parts, "</svg>", ""])


def _split_coordinates(lines: Mapping[str, Points]) -> tuple[list[float], list[float]]:
    return [x for points in lines.values() for x, _ in points], [y for points in lines.values() for _, y in points]


def _linear_scale(low: float, high: float, start: float, stop: float) -> Callable[[float], float]:
    span = (high - low) or 1.0
    return lambda value: start + (stop - start) * (value - low) / span


def _choose_ticks(low: float, high: float, min_step: float = 0) -> list[float]:
    """Return about five ticks, spaced by 1, 2 or 5 times a power of ten and by at least ``min_step``."""
    if high <= low:
        return [low]
    power = 10.0 ** math.floor(math.log10((high - low) / 5))
    step = max(min_step, next(power * factor for factor in (1, 2, 5, 10) if (high - low) / (power * factor) <= 6))
    return [number * step for number in range(math.ceil(low / step), math.floor(high / step) + 1)]


def _format_tick(value: float) -> str:
    return f"{value:g}" if value < 1e5 else f"10^{math.log10(value):g}"


def _line(x1: float, y1: float, x2: float, y2: float) -> str:
    return f'<line x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}" stroke="#dddddd"/>'


def _text(x: float, y: float, text: str, *, anchor: str = "start", size: int = 11, colour: str = "#333333") -> str:
    return (
        f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}" font-size="{size}" fill="{colour}">{escape(text)}</text>'
    )
