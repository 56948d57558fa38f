"""A file of several chunks, which threads parse and convert, gives the values that were written."""

from __future__ import annotations

import csv
import os
import threading

import numpy as np
import pytest
from foedus.client_sdk.policy.tables.options import ReadOptions
from foedus.errors import ConfigError
from foedus.extensions.table_readers.formats import encoding
from foedus.extensions.table_readers.reader import read_table

NUM_ROWS = 70_000  # at least two chunks


@pytest.fixture(scope="module")
def columns():
    rng = np.random.default_rng(0)
    return {
        "id": [f"P{index}" for index in range(NUM_ROWS)],
        "sex": rng.choice(["F", "M"], NUM_ROWS).tolist(),
        "ward": rng.choice(["ä", "ab", "cd"], NUM_ROWS).tolist(),  # two bytes each
        "code": ["a", "bcd"] * (NUM_ROWS // 2),  # two bytes on average
        "year": rng.integers(1990, 2026, NUM_ROWS).tolist(),
        "level": [None if value < 0.2 else value for value in rng.lognormal(size=NUM_ROWS).round(6).tolist()],
        "note": ["seen today"] * NUM_ROWS,
    }


def write(path, columns):
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([list(columns), *zip(*columns.values(), strict=True)])
    return path


@pytest.mark.parametrize("cpus", [1, 4])
def test_values_do_not_depend_on_the_number_of_cores(tmp_path, monkeypatch, columns, cpus):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _pid: range(cpus), raising=False)
    table = read_table(write(tmp_path / "t.csv", columns | {"note": ["seen today" * 4] * NUM_ROWS}))
    frame = table.to_pandas()
    assert frame.index.tolist() == list(range(2, NUM_ROWS + 2))
    for name in ("id", "sex", "ward", "code", "year"):
        assert frame[name].tolist() == columns[name]
    np.testing.assert_array_equal(frame["level"], np.array(columns["level"], float))


def test_columns_that_outgrow_their_buffers_keep_every_cell(tmp_path, monkeypatch, columns):
    monkeypatch.setattr(encoding, "CHUNK_BYTES", 1 << 12)
    part = {name: columns[name][:6000] for name in ("id", "code", "level")}
    frame = read_table(write(tmp_path / "t.csv", part)).to_pandas()
    assert (frame["id"].tolist(), frame["code"].tolist()) == (part["id"], part["code"])
    np.testing.assert_array_equal(frame["level"], np.array(part["level"], float))


def test_a_quoted_cell_may_span_chunks(tmp_path, columns):
    notes = list(columns["note"])
    notes[NUM_ROWS // 2] = "a line of a long letter\n" * 120_000
    table = read_table(write(tmp_path / "t.csv", columns | {"note": notes}), ["id", "year"])
    assert table.values("id").tolist() == columns["id"]
    assert table.values("year").tolist() == columns["year"]


def test_a_refusal_names_the_row_and_leaves_no_thread(tmp_path, columns):
    levels = list(columns["level"])
    levels[60_000] = "<0.01"
    before = threading.enumerate()
    with pytest.raises(ConfigError) as refusal:
        read_table(write(tmp_path / "t.csv", columns | {"level": levels}))
    assert "row 60002, column F is '<0.01'" in refusal.value.hint
    assert set(threading.enumerate()) <= set(before)


def test_a_cell_beyond_the_header_of_a_wide_table_is_refused(tmp_path):
    rows = ["1,2,3,4,5,6,"] * 20
    rows[10] += "7"
    (path := tmp_path / "t.csv").write_text("\n".join(["a,b,c,d,e,f", *rows, ""]))
    with pytest.raises(ConfigError, match="too many or too few cells"):
        read_table(path)


def test_a_rare_currency_sign_is_found_in_its_own_cell(tmp_path):
    (path := tmp_path / "t.csv").write_text("\n".join(["cost", *map(str, range(100)), "$5", "7", ""]))
    assert read_table(path, options=ReadOptions(units={"cost": "$"})).numbers("cost").tolist() == [*range(100), 5, 7]
