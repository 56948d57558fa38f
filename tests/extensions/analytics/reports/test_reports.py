"""Results of analyses in the terminal and in a report's folder."""

import csv
import math
import re
from html.parser import HTMLParser
from xml.etree import ElementTree

import pytest
from analysis_results import CURVES, POINTS, TERMS, make_result, make_results
from foedus.errors import ConfigError
from foedus.extensions.analytics.analyses.regression.tables import tabulate_fit
from foedus.extensions.analytics.analyses.results import Heading, Result, Table
from foedus.extensions.analytics.reports import check_report_folder, format_results, write_report
from foedus.extensions.analytics.reports.cells import format_cell, format_rows
from foedus.web.plots import COLOURS

HOSTILE = '=1+1</text></title><script>alert("x")</script>\x1b[2J\u202e\n$\\x$/../../up'


class Page(HTMLParser):
    def __init__(self, path):
        super().__init__()
        self.tags, self.links, self.text = set(), [], ""
        self.feed(path.read_text())

    def handle_starttag(self, tag, attrs):
        self.tags.add(tag)
        self.links += [value for key, value in attrs if key in ("href", "src") and value[0] != "#"]

    def handle_data(self, data):
        self.text += data


def draw(folder, *args, **settings):
    write_report(make_results(make_result(*args, **settings)), folder)
    (path,) = folder.glob("*.svg")
    return ElementTree.parse(path).getroot()  # noqa: S314


def read_points(path):
    numbers = [float(number) for number in re.findall(r"[-\d.]+", path.get("d", ""))]
    return list(zip(numbers[::2], numbers[1::2], strict=True))


def find_texts(svg):
    texts = [text for text in svg.findall(".//{*}text") if text.get("x")]
    return {text.text: (float(text.get("x")), float(text.get("y"))) for text in texts}


def find_paths(svg, **attributes):
    paths = [path for path in svg.findall(".//{*}g/{*}path") if attributes.items() <= path.attrib.items()]
    return [read_points(path) for path in paths if path.get("d")]


def read_csv(path):
    with path.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.reader(file))


def test_hostile_text_stays_text_everywhere(tmp_path):
    rows = {"forest": [(HOSTILE, -2.5, -3.0, -1e-7)], "survival": [(HOSTILE, *CURVES[1][1:])], "roc": POINTS}
    found = [make_result(kind, cells, HOSTILE, warnings=[HOSTILE], model_json="{}") for kind, cells in rows.items()]
    failed = Result(method=HOSTILE, title=HOSTILE, problem=HOSTILE)
    results = make_results(*found, failed, name=HOSTILE, sites=[HOSTILE], warnings=[HOSTILE])
    folder = tmp_path / "a" / "b"
    page = Page(write_report(results, folder))

    assert "script" not in page.tags
    assert '<script>alert("x")</script>\\x1b[2J\\u202e\\n' in page.text
    files = {path for path in tmp_path.rglob("*") if path.is_file()}
    assert files == {folder / name for name in (*page.links, "report.html", ".foedus-report")}
    assert len(page.links) == 9
    assert all(re.fullmatch(r"\d[a-z0-9-]+\.(csv|svg|json)", name) for name in page.links)
    for path in folder.glob("*.svg"):
        assert not ElementTree.parse(path).findall(".//{*}script")  # noqa: S314
    assert read_csv(next(folder.glob("1-*.csv")))[1] == [f"'{HOSTILE}", "-2.5", "-3.0", "-1e-07"]
    lines = format_results(results).split("\n")
    assert all(line.isprintable() and not line.startswith("/..") for line in lines)


def test_csv_has_full_precision_and_includes_tables_that_are_not_shown(tmp_path):
    hidden = Table(name="t", title="Hidden", headings=[Heading(key="x", label="X")], rows=[[0.1 + 0.2]], is_shown=False)
    results = make_results(make_result("forest", TERMS), Result(method="m", title="M", tables=[hidden, hidden]))
    assert "Hidden" not in Page(write_report(results, tmp_path)).text + format_results(results)
    header, age, female, _ = read_csv(tmp_path / "1-text-text.csv")
    assert (header, float(age[1]), female[2:]) == (["label", "value", "low", "high"], TERMS[0][1], ["", ""])
    assert read_csv(tmp_path / "2-m-t.csv") == read_csv(tmp_path / "2-m-t-2.csv") == [["x"], ["0.30000000000000004"]]


@pytest.mark.parametrize(("privacy", "statement"), [({}, "No noise"), ({"epsilon": 1.5, "delta": 1e-6}, "ε = 1.5")])
def test_noise_warnings_and_problems_are_shown(tmp_path, privacy, statement):
    failed = Result(method="cox", title="Cox", problem="age is constant")
    results = make_results(make_result("forest", TERMS, warnings=["few events"]), failed, warnings=["no d"], **privacy)
    for text in Page(write_report(results, tmp_path)).text, format_results(results):
        for part in statement, "arning: few events", "arning: no d", "failed: age is constant", "suppressed":
            assert part in text


def test_a_new_report_replaces_the_earlier_one_and_keeps_other_files(tmp_path):
    write_report(make_results(make_result("roc", POINTS, "old", model_json="{}")), tmp_path)
    (tmp_path / "1-mine.csv").write_text("mine")
    write_report(make_results(make_result("forest", TERMS, "new")), tmp_path)
    names = {path.name for path in tmp_path.iterdir()}
    assert names == {".foedus-report", "report.html", "1-new-new.csv", "1-new-forest.svg", "1-mine.csv"}


@pytest.mark.parametrize("name", ["report.html", "1-text-text.csv"])
def test_a_report_does_not_overwrite_a_foreign_file(tmp_path, name):
    (tmp_path / name).write_text("mine")
    with pytest.raises(ConfigError, match="already exists"):
        write_report(make_results(make_result("forest", TERMS)), tmp_path)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"]


def test_a_manifest_cannot_name_other_files(tmp_path):
    (folder := tmp_path / "report").mkdir()
    for path in (others := [tmp_path / "1-a.csv", folder / "patients.csv"]):
        path.write_text("mine")
    (folder / ".foedus-report").write_text(f"../1-a.csv\n{others[0]}\npatients.csv\n")
    write_report(make_results(), folder)
    assert all(path.exists() for path in others)


def test_an_unusable_folder_is_found_beforehand(tmp_path):
    (tmp_path / "file").write_text("mine")
    for folder in (tmp_path / "file", tmp_path / "file" / "report"):
        with pytest.raises(ConfigError, match="not a writable folder"):
            check_report_folder(folder)
    (tmp_path / "2024-admissions.csv").write_text("mine")
    check_report_folder(tmp_path)
    (tmp_path / "1-cox-terms.csv").write_text("mine")
    with pytest.raises(ConfigError, match=r"1-cox-terms\.csv already exists"):
        check_report_folder(tmp_path)
    check_report_folder(tmp_path, overwrite=True)


def test_forest_plot_places_ratios_on_a_logarithmic_axis(tmp_path):
    svg = draw(tmp_path, "forest", [("a", 2.0, 0.5, 5.0), ("b", 3.0, 0.2, 4.0)])
    texts, marker = find_texts(svg), svg.findall(".//{*}use")[-2]
    one, two = texts["1"][0], texts["2"][0]
    assert float(marker.get("x")) == pytest.approx(two)
    interval = [one + (two - one) * math.log2(ratio) for ratio in (0.5, 5)]
    assert [x for x, _ in find_paths(svg, stroke="#000000")[0]] == pytest.approx(interval)
    assert "2.00 (0.50 to 5.00)" in texts


@pytest.mark.parametrize(("low", "high"), [(0.45, 1.3), (0.34, 1.0), (1.0, 2.99), (1e-9, 1e9)])
def test_a_forest_plot_of_ratios_has_positive_ticks_within_the_limit(tmp_path, low, high):
    texts = find_texts(draw(tmp_path, "forest", [("a", 1.0, low, high)]))
    ticks = [float(text) for text in texts if re.fullmatch(r"[\d.]+", text)]
    assert 0.01 <= min(ticks) <= max(low, 0.01)
    assert min(high, 100) <= max(ticks) <= 100


def test_survival_curves_are_steps_that_end_where_values_are_suppressed(tmp_path):
    svg = draw(tmp_path, "survival", CURVES)
    texts = find_texts(svg)
    (placebo, _), (drug, _) = (find_paths(svg, stroke=colour, fill="none") for colour in COLOURS[:2])
    (start, top), year, end = placebo[0], texts["12"][0], texts["24"][0]
    height = texts["0.0"][1] - texts["1.0"][1]

    def measure(points):
        return [(round(24 * (x - start) / (end - start)), round(1 - (y - top) / height, 3)) for x, y in points]

    assert measure(placebo) == [(0, 1), (12, 1), (12, 0.8), (24, 0.8), (24, 0.5)]
    assert measure(drug) == [(0, 1), (12, 1), (12, 0.9), (24, 0.9)]
    assert [texts[count][0] for count in ("1,200", "900", "–")] == pytest.approx([start, year, end])
    assert [texts["900"][1], texts["–"][1]] == pytest.approx([texts["placebo"][1], texts["drug"][1]], abs=1)
    (band,) = (use for use in svg.findall(".//{*}use") if use.get("fill") == COLOURS[1])
    outline = svg.find(f".//*[@id='{band.get('{http://www.w3.org/1999/xlink}href')[1:]}']")
    corners = [(x + float(band.get("x")), y + float(band.get("y"))) for x, y in read_points(outline)]
    assert {(24, 0.75), (24, 0.95)} <= set(measure(corners))


@pytest.mark.slow
@pytest.mark.parametrize(
    "value", [None, "text", 0, -1.0, 5e-324, 1e-30, 1e30, 1.7e308, 10**400], ids=lambda v: str(v)[:9]
)
def test_any_value_is_drawn_inside_its_figure(tmp_path, value):
    for kind, size in ("forest", 4), ("survival", 6), ("roc", 4), ("calibration", 4):
        for rows, is_ratio in ([], True), ([[value] * size], True), ([[value] * size, [1] * size], False):
            svg = draw(tmp_path, kind, rows, is_ratio=is_ratio)
            width, height = (math.ceil(float(one)) for one in svg.get("viewBox").split()[2:])
            assert all(0 <= x <= width and 0 <= y <= height for path in find_paths(svg) for x, y in path)
            assert height < 500


@pytest.mark.parametrize(
    ("cell", "kind", "text"),
    [
        (1.0, "number", "1.000"),
        (-12345.6, "number", "-12,345.6"),
        (999.96, "number", "1,000.0"),
        (0.0004, "p-value", "<0.001"),
        (0.0496, "p-value", "0.050"),
        (0.0001, "proportion", "<0.1%"),
        (0.9999, "proportion", ">99.9%"),
        (-0.3, "count", "0"),
    ],
)
def test_cells_are_rounded_for_a_reader(cell, kind, text):
    assert format_cell(cell, kind) == text


@pytest.mark.parametrize(
    ("estimate", "texts"),
    [
        ((0.57582, 0.46582, 0.71179), ("0.58", "0.47", "0.71")),
        ((1.00042, 1.00011, 1.00073), ("1.00042", "1.00011", "1.00073")),
        ((0.04, 0.0013, 1.2), ("0.0400", "0.0013", "1.2000")),
        ((-0.001, -0.5, 0.5), ("0.00", "-0.50", "0.50")),
        ((2e-9, 1e-9, 3e-9), ("2.000e-09", "1.000e-09", "3.000e-09")),
    ],
)
def test_an_estimate_is_rounded_to_suit_its_interval(estimate, texts):
    assert format_rows(make_result("forest", [("a", *estimate)]).table()) == [("a", *texts)]


def test_a_p_value_among_other_statistics_is_never_shown_as_zero():
    assert format_rows(tabulate_fit({"AIC": 0.5, "F-test p": 0.0})) == [("AIC", "0.5000"), ("F-test p", "<0.001")]


def test_exported_figures_can_be_read_without_the_page(tmp_path):
    result = make_result("forest", TERMS[:1])
    headings = [*result.table().headings, Heading(key="p", label="p", format="p-value")]
    table = Table(name="Text", title="T", headings=headings, rows=[[*TERMS[0], 0.0421]], notes=["Reference: male"])
    write_report(make_results(result.model_copy(update={"tables": (table,)})), tmp_path)
    assert {"0.042", "Reference: male"} <= find_texts(ElementTree.parse(tmp_path / "1-text-forest.svg")).keys()  # noqa: S314
    for kind, rows in ("survival", CURVES), ("roc", POINTS):
        result = make_result(kind, rows)
        figure = result.figures[0].model_copy(update={"annotation": "p < 0.001"})
        write_report(make_results(result.model_copy(update={"figures": (figure,)})), tmp_path)
        assert "p &lt; 0.001" in (tmp_path / f"1-text-{kind}.svg").read_text()


def test_malformed_results_are_refused():
    result = make_result("forest", TERMS).model_dump()
    with pytest.raises(ValueError, match="forest plot needs columns"):
        Result(**result | {"tables": []})
    with pytest.raises(ValueError, match="one cell per heading"):
        Table(**result["tables"][0] | {"rows": [["a"]]})
