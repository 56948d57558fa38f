"""Bands are categories, censored numbers are refused, and long cells are read or refused without delay."""

import unicodedata
from collections import Counter

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from foedus.columns.cells import normalise
from foedus.errors import ConfigError
from foedus.extensions.table_readers.formats import parquet
from foedus.extensions.table_readers.formats.encoding import MAX_ROW_BYTES
from foedus.extensions.table_readers.reader import read_table


def read_cells(folder, cells, header="x"):
    path = folder / "table.csv"
    path.write_text(f"{header},id\n" + "".join(f'"{cell}",{index % 7}\n' for index, cell in enumerate(cells)))
    table = read_table(path)
    return table.values(next(iter(table.columns))).tolist()


@pytest.mark.parametrize(
    "bands",
    [
        "<=20|20-50|>50",
        "≤20|21–50|≥51",
        "< 18.5|18.5 - 24.9|>= 25",
        "<18,5|18,5 bis 25|>25",
        "<65|>=65",
        "<65|65+",
        "<65|65 or older",
        "<65|over 64",
        ">=65|under 65",
        "<20|20 to 50",
        "<20|20-<50",
        "<=20|>20 and <=50",
        "<20|[20, 50)",
        "<2 cm|2-5 cm|>5 cm",
        "<10%|10%-50%|>50%",
        "<$10,000|$10,000-$50,000",
        "0|1|2|3+",
        "0|1-3|>3",
        "1|2|>=3",
    ],
)
def test_bands_are_text(tmp_path, bands):
    cells = bands.split("|")
    cells += cells[:1] * 20
    assert read_cells(tmp_path, cells) == cells


@pytest.mark.parametrize(
    "values",
    ["<0.01|0.5|1.2", "<0.01|<0.02", "<5|17|>100", "45|52|>60", "88|89|90+", "<1|1|2|3", "3.5|7|10-12", "<1|1e-3|>9"],
)
@pytest.mark.parametrize("repeats", [1, 30_000])
def test_censored_numbers_are_refused(tmp_path, values, repeats):
    with pytest.raises(ConfigError, match="not a number"):
        read_cells(tmp_path, values.split("|") * repeats)


def test_one_number_among_many_censored_values_is_noticed(tmp_path):
    with pytest.raises(ConfigError, match="not a number"):
        read_cells(tmp_path, ["<5", ">100"] * 5000 + ["17", "<5"])


# In quadratic time, each of these would take many minutes.
@pytest.mark.parametrize("cell", ["seen in clinic ", "1'", pytest.param("\u0316\u0301", marks=pytest.mark.slow)])
def test_long_cells_and_headers(tmp_path, cell):
    long = cell * (1_000_000 // len(cell.encode())) + "\nx"
    cells = read_cells(tmp_path, [long, "b", "c"], f'"x{long}"')
    assert list(map(Counter, cells)) == list(map(Counter, [" ".join(long.split()), "b", "c"]))  # marks are reordered
    (tmp_path / "unused.csv").write_text(f'x,note\n1,"{long}"\n2,b\n')
    assert read_table(tmp_path / "unused.csv", ["x"]).values("x").tolist() == [1, 2]


def test_long_text_gets_its_normal_form():
    text = "Mu\u0308ller, ﬁe\u0300vre." * 1000
    assert normalise(text) == unicodedata.normalize("NFKC", text)


def test_a_row_just_over_the_limit_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="too large"):
        read_cells(tmp_path, ["a" * MAX_ROW_BYTES, "b"])


@pytest.mark.parametrize("encoding", ["DELTA_BYTE_ARRAY", "DELTA_LENGTH_BYTE_ARRAY"])
def test_delta_encoded_parquet(tmp_path, encoding):
    columns = {"ward": ["North", None, "Nørth-East"] * 100, "age": list(range(300))}
    encodings = {"ward": encoding, "age": "DELTA_BINARY_PACKED"}
    pq.write_table(
        pa.table(columns), tmp_path / "t", use_dictionary=False, column_encoding=encodings, row_group_size=70
    )
    table = read_table(tmp_path / "t")
    assert {name: table.values(name).tolist() for name in columns} == columns


def test_delta_encoded_text_counts_at_its_full_size(tmp_path, monkeypatch):
    table = pa.table({"x": ["a" * 10_000] * 1000})
    pq.write_table(table, tmp_path / "t", use_dictionary=False, column_encoding="DELTA_BYTE_ARRAY")
    monkeypatch.setattr(parquet, "MAX_BYTES", 1_000_000)
    with pytest.raises(ConfigError, match="too large"):
        read_table(tmp_path / "t")
