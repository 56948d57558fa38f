"""A table just within each limit of the manual is read with 4 GiB of address space, and one beyond it is refused."""

import gzip
import json
import os
import subprocess
import sys

import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from foedus.errors import ConfigError
from foedus.extensions.table_readers.formats import parquet
from foedus.extensions.table_readers.reader import read_table

pytestmark = pytest.mark.no_fork

READ = """
import json, resource, sys
resource.setrlimit(resource.RLIMIT_AS, (4 << 30, 4 << 30))
from foedus.extensions.table_readers.reader import read_table
table = read_table(sys.argv[1], sys.argv[2:] or None)
print(json.dumps([len(table), len(table.columns), table.numbers("c0").sum()]))
"""
READ_WITH_SPARE_BYTES = """
import psutil, resource, sys
from foedus.extensions.table_readers.reader import read_table
resource.setrlimit(resource.RLIMIT_AS, (psutil.Process().memory_info().vms + int(sys.argv[2]),) * 2)
read_table(sys.argv[1])
"""


@pytest.fixture
def path(tmp_path):
    yield (path := tmp_path / "table")
    path.unlink()  # pytest would keep gigabytes


def read_capped(path, *columns):
    """Return the numbers of records and columns, and the sum of the first column."""
    one_thread = {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}  # each reserves address space
    command = [sys.executable, "-c", READ, path, *columns]
    done = subprocess.run(command, capture_output=True, text=True, env=os.environ | one_thread, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def fail_with_little_memory(path, spare_bytes):
    """Return the traceback when the reader has only this much address space left."""
    command = [sys.executable, "-c", READ_WITH_SPARE_BYTES, path, str(spare_bytes)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1, done.stderr
    return done.stderr


def make_names(num_columns):
    return [f"c{index}" for index in range(num_columns)]


def write_csv(path, num_rows, num_columns, last_cell="7"):
    """Write a header, and rows whose cells are 7."""
    row = ("7," * (num_columns - 1) + last_cell + "\n").encode()
    step = (1 << 22) // len(row) + 1
    with path.open("wb") as file:
        file.write(",".join(make_names(num_columns)).encode() + b"\n")
        for start in range(0, num_rows, step):
            file.write(row * min(step, num_rows - start))
    return path


def assert_too_large(path, limit):
    with pytest.raises(ConfigError, match="too large") as refusal:
        read_table(path, ["c0"])
    assert limit in refusal.value.hint


def test_most_columns(path):
    assert read_capped(write_csv(path, 50, 16_384), "c0", "c16383") == [50, 2, 350]
    assert_too_large(write_csv(path, 2, 16_385), "16,384 columns")


def test_largest_expansion_of_a_small_file(path):
    content = b"c0,c1\n" + (b"7," + b"a" * 1021 + b"\n") * 16_383
    path.write_bytes(gzip.compress(content))
    assert read_table(path, ["c0"]).numbers("c0").tolist() == [7] * 16_383
    path.write_bytes(gzip.compress(content + b"7," + b"a" * 1021 + b"\n"))
    assert_too_large(path, "16 MiB after decompression")


def test_lack_of_memory_is_not_blamed_on_the_file(path, monkeypatch):
    monkeypatch.setattr(pyarrow.csv, "read_csv", lambda *_: pa.allocate_buffer(1 << 60))
    with pytest.raises(MemoryError):
        read_table(write_csv(path, 2, 2))


def test_lack_of_memory_for_a_worksheet_does_not_abort_the_process(path):
    workbook = openpyxl.Workbook()
    workbook.active.append(["c0"])
    workbook.active.cell(50_000, 1000, 7)
    workbook.save(path)
    assert "MemoryError" in fail_with_little_memory(path, 1 << 30)


@pytest.mark.slow
def test_lack_of_memory_for_a_statistical_file_is_named(path):
    pd.DataFrame({"c0": np.full(40_000_000, 7, np.float32)}).to_stata(path, write_index=False, version=118)
    assert "there is not enough memory to read the table\n" in fail_with_little_memory(path, 1 << 30)


def test_distinct_text_in_parquet_counts_once(path, monkeypatch):
    monkeypatch.setattr(parquet, "MAX_BYTES", 1 << 20)
    cells = [f"t{index:04}".ljust(1000, "a") for index in range(1100)]
    pq.write_table(pa.table({"c0": cells[:1000]}), path)
    assert read_table(path).values("c0").tolist() == cells[:1000]
    for column in (cells, cells[:1] * 1100):
        pq.write_table(pa.table({"c0": column}), path)
        assert_too_large(path, "after decompression")


@pytest.mark.slow
def test_all_of_the_most_columns(path):
    assert read_capped(write_csv(path, 50, 16_384)) == [50, 16_384, 350]


@pytest.mark.slow
def test_blank_lines_in_a_wide_table(path):
    header, row = write_csv(path, 1, 16_384).read_text().splitlines(keepends=True)
    path.write_text(header + row + "\n" * 30_000 + row)
    assert read_capped(path, "c0") == [2, 1, 14]


@pytest.mark.slow
@pytest.mark.parametrize("quote", ["", '"'])
def test_longest_row(path, quote):
    cell = quote + ("a" * 63 + ("\n" if quote else "a")) * ((1 << 18) - 1) + quote
    assert read_capped(write_csv(path, 3, 2, cell), "c0") == [3, 1, 21]


@pytest.mark.slow
def test_most_rows_and_cells_in_nearly_the_largest_file(path):
    write_csv(path, 49_999_999, 10, "77")
    assert 0.97 < path.stat().st_size / 2**30 < 1
    assert read_capped(path, "c0", "c9") == [49_999_999, 2, 7 * 49_999_999]


@pytest.mark.slow
def test_most_rows_and_cells_in_parquet(path):
    part = pa.table(dict.fromkeys(make_names(10), np.full(1_000_000, 7, np.int8)))
    with pq.ParquetWriter(path, part.schema) as writer:
        for _ in range(50):
            writer.write_table(part)
    assert read_capped(path, "c0", "c9") == [50_000_000, 2, 350_000_000]


@pytest.mark.slow
def test_largest_extent_of_a_worksheet(path):
    workbook = openpyxl.Workbook()
    workbook.active.append(make_names(1000))
    for row in (2, 50_000):
        for column in range(1, 1001):
            workbook.active.cell(row, column, 7)
    workbook.save(path)
    assert read_capped(path, "c0", "c999") == [2, 2, 14]
    workbook.active.cell(50_001, 1, 7)
    workbook.save(path)
    assert_too_large(path, "50,000,000 cells")


@pytest.mark.slow
def test_most_cells_in_a_statistical_file(path):
    frame = pd.DataFrame(np.full((1_000_000, 50), 7, np.float32), columns=make_names(50))
    frame.astype(float).to_stata(path, write_index=False, version=118)
    assert read_capped(path) == [1_000_000, 50, 7_000_000]
