"""SVG line charts: round axis ticks, and labels that are escaped and fit the chart."""

from __future__ import annotations

import re
from itertools import pairwise

from foedus.simulations.scenarios.chart import TOP, line_chart


def ticks(svg: str, anchor: str) -> list[float]:
    return [float(text) for text in re.findall(rf'text-anchor="{anchor}"[^>]*>([\d.]+)<', svg)]


def test_axes_and_names() -> None:
    svg = line_chart("", "round", "accuracy", {"<a>": [(1, 0.12), (3, 0.93)], "b": [(1, 0.3), (2, 0.5)]})
    assert ticks(svg, "middle") == [1, 2, 3]
    assert ticks(svg, "end") == [0.2, 0.4, 0.6, 0.8]
    assert "&lt;a&gt;" in svg
    assert svg.count("<polyline") == 2


def test_a_single_point_is_a_line_too() -> None:
    assert "<polyline" in line_chart("", "round", "loss", {"one": [(1, 0.5)]})


def test_the_names_of_lines_that_end_alike_stay_in_the_picture() -> None:
    svg = line_chart("", "round", "accuracy", {str(number): [(1, 0.0), (2, 1.0)] for number in range(10)})
    heights = [float(y) for y, name in re.findall(r'y="([\d.-]+)"[^>]*>(\d)<', svg)[-10:]]
    assert all(low - high >= 13 for low, high in pairwise(heights))
    assert heights[-1] >= TOP


def test_the_picture_is_as_wide_as_the_longest_name() -> None:
    narrow, wide = (line_chart("", "round", "loss", {name: [(1, 0.5)]}) for name in ("mean", 40 * "m"))
    assert 'viewBox="0 0 640 420"' in narrow
    assert 'viewBox="0 0 720 420"' in wide
