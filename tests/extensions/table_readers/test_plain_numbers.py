"""Converting plain numbers while a file is read changes neither a value nor a refusal.

The reference is the same file read with ``spellings``, which keeps the text of every cell.
"""

import random

import numpy as np
import pytest
from foedus.client_sdk.policy.tables.options import ReadOptions
from foedus.errors import ConfigError
from foedus.extensions.table_readers import reader
from foedus.extensions.table_readers.formats import delimited, encoding

NUM_ROWS = 4000
COLUMNS = {
    "decimals": lambda rng: f"{rng.gauss(0, 50):.4f}",
    "shortest": lambda rng: repr(rng.gauss(0, 1) * 10 ** rng.randrange(-6, 3)),
    "exponents": lambda rng: f"{rng.gauss(0, 1):.18e}",
    "integers": lambda rng: str(rng.randrange(-(10**6), 10**6)),
    "ambiguous": lambda rng: f"{rng.uniform(1, 999):.3f}",
    "gaps": lambda rng: rng.choice(["", "NA", "nan", "-", *[f"{rng.random():.5f}"] * 8]),
    "sparse": lambda rng: rng.choice(["", f"{rng.random():.5f}"]),
    "commas": lambda rng: f"{rng.gauss(0, 50):.2f}".replace(".", ","),
    "doses": lambda rng: rng.choice(["1,250", "1.250"][rng.random() < 0.999 :]),
}
ODD_CELLS = [
    *(
        "",
        "NA",
        "nan",
        "Nan",
        "inf",
        "-inf",
        "1e999",
        "-1e999",
        "None",
        "not weighed",
        "#REF!",
        "<0.01",
        "12%",
        "70 kg",
    ),
    *(
        "007",
        "0",
        "-0",
        "0.0",
        "00.5",
        "1234567890123456",
        "1234567890123456.0",
        "-999",
        "+5",
        "5.",
        ".5",
        " 1.5",
        "1.5 ",
    ),
    *(
        "1.5",
        "1.000",
        "1.234",
        "1,234",
        "1,5",
        "1 234",
        "1.2.3",
        "2024-01-02",
        "1e5",
        "1E-0005",
        "0x10",
        "1_0",
        "−1",
        "'12",
    ),
]
OPTIONS = [
    *[{}] * 6,
    {"decimal": {"*": ","}},
    {"decimal": {"a": "."}},
    {"types": {"*": "number"}},
    {"types": {"a": "text"}},
    {"missing": {"a": ("-999",)}},
    {"replace": {"*": {"1.5": "2"}}},
    {"keep": {"*": ("nan",)}},
    {"units": {"*": "kg"}, "percent": "fraction"},
    {"skip_rows": (2, 3000)},
]


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(encoding, "CHUNK_BYTES", 1 << 16)


@pytest.fixture
def passes(monkeypatch):
    """Lists an item for each pass over a file."""
    made = []
    monkeypatch.setattr(reader, "DelimitedFile", type("Counted", (delimited.DelimitedFile,), {}))
    reader.DelimitedFile.read_blocks = lambda *args: made.append(1) or delimited.DelimitedFile.read_blocks(*args)
    return made


def make_column(kind, seed=0):
    rng = random.Random(seed)
    return [COLUMNS[kind](rng) for _ in range(NUM_ROWS)]


def write(path, a, b, delimiter=";", end=()):
    rows = [("n", "a", "b"), *zip(range(1, NUM_ROWS + 1), a, b, strict=True)]
    lines = [delimiter.join(f'"{cell}"' if delimiter in str(cell) else str(cell) for cell in row) for row in rows]
    path.write_text("\n".join([*lines, *end, ""]), "utf-8")
    return path


def describe(path, columns=None, options=None, **arguments):
    try:
        table = reader.read_table(path, columns, ReadOptions(**options or {}), **arguments)
    except ConfigError as error:
        return str(error), error.hint
    details = [(one.kind, one.mark, one.borrowed_mark, one.unit, one.missing_as) for one in table.columns.values()]
    values = [table.values(name) for name in table.columns]
    return (
        table.rows.tolist(),
        table.notes,
        details,
        [one.tolist() if one.dtype == object else one.tobytes() for one in values],
    )


@pytest.mark.parametrize("kind", ["decimals", "shortest", "exponents", "integers", "ambiguous", "gaps", "sparse"])
def test_ordinary_columns_are_read_once_and_equal_pythons_floats(tmp_path, passes, kind):
    cells = make_column(kind)
    table = reader.read_table(write(tmp_path / "t.csv", cells, cells[::-1], ",", ["", "Source: registry"]))
    expected = [np.nan if cell in ("", "NA", "-") else float(cell) for cell in cells]
    np.testing.assert_array_equal(table.numbers("a"), expected)
    np.testing.assert_array_equal(table.numbers("b"), expected[::-1])
    assert len(passes) == 1


def test_a_late_leading_zero_makes_a_column_text_in_a_second_pass(tmp_path, passes):
    codes = [*map(str, range(10_001, 10_000 + NUM_ROWS)), "01067"]
    assert reader.read_table(write(tmp_path / "t.csv", codes, make_column("decimals"))).values("a").tolist() == codes
    assert len(passes) == 2


@pytest.mark.parametrize(
    ("kind", "cell", "other", "refusal"),
    [
        ("integers", "1.234", "integers", "decimal mark is ambiguous"),
        ("decimals", "1.234", "commas", "decimal mark is ambiguous"),
        ("decimals", "1,5", "integers", "not a number"),
        ("decimals", "1e999", "integers", "not a number"),
        ("decimals", "70 kg", "integers", "unit in only some cells"),
    ],
)
def test_a_late_cell_is_refused_with_its_row(tmp_path, kind, cell, other, refusal):
    cells = make_column(kind)
    cells[3500] = cell
    with pytest.raises(ConfigError, match=refusal) as caught:
        reader.read_table(write(tmp_path / "t.csv", cells, make_column(other)))
    assert f"row 3502, column B is {cell!r}" in caught.value.hint


def test_a_late_point_is_a_thousands_separator_among_decimal_commas(tmp_path):
    cells = [*make_column("integers")[1:], "1.234"]
    assert reader.read_table(write(tmp_path / "t.csv", cells, make_column("commas"))).numbers("a")[-1] == 1234


@pytest.mark.slow
@pytest.mark.parametrize(
    "seeds", [range(25), pytest.param(range(25, 600), marks=pytest.mark.slow)], ids=["few", "many"]
)
def test_odd_cells_give_the_same_result_as_with_all_text(tmp_path, seeds):
    for seed in seeds:
        rng = random.Random(seed)
        a, b = (make_column(rng.choice(list(COLUMNS)), rng.random()) for _ in "ab")
        for _ in range(rng.choice([0, 1, 1, 1, 2, 3])):
            rng.choice([a, a, b])[rng.choice([rng.randrange(NUM_ROWS), -1])] = rng.choice(ODD_CELLS)
        end = rng.choice([[], [], ["", "* as measured"], ["# note;1.5;"], ["Total;5;6"]])
        path = write(tmp_path / "t.csv", a, b, rng.choice(";;,\t"), end)
        arguments = path, rng.choice([None, None, ["a"], ["b", "a"]]), rng.choice(OPTIONS)
        assert describe(*arguments) == describe(*arguments, spellings=True), seed


def test_chunks_without_numbers_or_without_records(tmp_path):
    cells = make_column("decimals")
    path = write(tmp_path / "t.csv", cells, cells, end=[*[";;"] * 50_000, *["7;;"] * 40_000, "7;1.5;NA"])
    np.testing.assert_array_equal(reader.read_table(path).numbers("a"), [*map(float, cells), *[np.nan] * 40_000, 1.5])


def test_a_late_long_identifier_keeps_its_digits(tmp_path):
    codes = [*make_column("integers")[1:], "12345678901234567"]
    assert reader.read_table(write(tmp_path / "t.csv", codes, codes)).values("a").tolist() == codes


def test_a_late_unit_is_refused_although_the_first_cells_are_empty(tmp_path):
    cells = [*[""] * 300, *make_column("integers")[301:], "70 kg"]
    with pytest.raises(ConfigError, match="unit in only some cells"):
        reader.read_table(write(tmp_path / "t.csv", cells, make_column("integers")))


def test_a_late_nan_is_reported_as_a_spelling_of_missing(tmp_path):
    cells = [*make_column("decimals")[1:], "nan"]
    assert reader.read_table(write(tmp_path / "t.csv", cells, cells)).columns["a"].missing_as == ("nan",)


@pytest.mark.parametrize("other", ["integers", "decimals"])
def test_a_late_plain_number_proves_the_decimal_mark(tmp_path, other):
    cells = [*make_column("ambiguous")[1:], "1.5"]
    table = reader.read_table(write(tmp_path / "t.csv", cells, make_column(other), "\t"), ["a"])
    assert table.numbers("a").tolist() == list(map(float, cells))
    assert not table.columns["a"].borrowed_mark
