"""Long columns of numbers are read in blocks, and a late cell can still change their type or be refused."""

import random

import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.extensions.table_readers import reader
from foedus.extensions.table_readers.formats import encoding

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
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(encoding, "CHUNK_BYTES", 1 << 16)


def make_column(kind, seed=0):
    rng = random.Random(seed)
    return [COLUMNS[kind](rng) for _ in range(NUM_ROWS)]


def write(path, a, b, delimiter=";", end=()):
    rows = [("n", "a", "b"), *zip(range(1, NUM_ROWS + 1), a, b, strict=True)]
    lines = [delimiter.join(f'"{cell}"' if delimiter in str(cell) else str(cell) for cell in row) for row in rows]
    path.write_text("\n".join([*lines, *end, ""]), "utf-8")
    return path


@pytest.mark.parametrize("kind", ["decimals", "shortest", "exponents", "integers", "ambiguous", "gaps", "sparse"])
def test_ordinary_columns_equal_pythons_floats(tmp_path, kind):
    cells = make_column(kind)
    table = reader.read_table(write(tmp_path / "t.csv", cells, cells[::-1], ",", ["", "Source: registry"]))
    expected = [np.nan if cell in ("", "NA", "-") else float(cell) for cell in cells]
    np.testing.assert_array_equal(table.numbers("a"), expected)
    np.testing.assert_array_equal(table.numbers("b"), expected[::-1])


def test_a_late_leading_zero_makes_a_column_text(tmp_path):
    codes = [*map(str, range(10_001, 10_000 + NUM_ROWS)), "01067"]
    assert reader.read_table(write(tmp_path / "t.csv", codes, make_column("decimals"))).values("a").tolist() == codes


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
