"""Line charts: labels stay text, and neither a page's styles nor the user's settings are involved."""

from xml.etree import ElementTree

import matplotlib
from foedus.web.plots import plot_lines

LINES = {"<a>": [(1, 0.12), (3, 0.5)], "_$b$ or $\\c$": [(1, 0.3), (2, 0.93)], "東京\x1b": [(1, 0.7)]}


def test_ticks_are_whole_rounds_and_names_are_listed_by_final_value():
    svg = ElementTree.fromstring(plot_lines("", "round", "accuracy", LINES))  # noqa: S314
    texts = [text.text for text in svg.findall(".//{*}text")]
    assert texts[:4] == ["1", "2", "3", "round"]
    assert texts[-3:] == ["_$b$ or $\\c$", "東京\\x1b", "<a>"]
    assert svg.find("{*}title").text == "accuracy by round"


def test_a_figure_has_no_css_and_ignores_the_users_settings():
    plain = plot_lines("Title", "round", "loss", LINES)
    assert "style" not in plain
    with matplotlib.rc_context({"text.usetex": True, "font.size": 30}):
        assert plot_lines("Title", "round", "loss", LINES) == plain
        assert matplotlib.rcParams["font.size"] == 30
