"""One table, saved in many ways, is always read as the same values."""

from __future__ import annotations

import csv
import gzip
import io
import random
import zipfile
from datetime import date, timedelta

import numpy as np
import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from foedus.extensions.table_readers.reader import read_table

NAMES = ["patient id", "age", "troponin", "charge", "stage", "ward", "smoker", "admitted"]
WARDS = ["Gynäkologie", "Unité B", "Heart, lung", 'the "annex"', "a;b", "ICU"]
NOTES = ["", "<0.01", "#REF!", 'said "no"', "first line\nsecond, line", "1,5", "Total", "NA"]


def make_table(rng, num_rows):
    def sometimes(value, row):
        return None if row > 1 and rng.random() < 0.15 else value

    return [
        [
            f"{row:04}",
            sometimes(rng.randrange(18, 100), row),
            sometimes(0.25 if row == 0 else round(rng.uniform(-1, 30), rng.randrange(1, 5)), row),
            sometimes(round(rng.lognormvariate(8, 3), rng.choice([0, 2, 3])), row),
            sometimes(rng.randrange(1, 4), row),
            sometimes(rng.choice(WARDS), row),
            sometimes(row % 2 == 0, row),
            sometimes(date(2024, 1, 25) + timedelta(row and rng.randrange(400)), row),
        ]
        for row in range(num_rows)
    ]


def make_speller(rng):
    mark, group = rng.choice([(".", ""), (".", ","), (".", "'"), (",", ""), (",", "."), (",", " "), (",", "\u00a0")])
    missing = rng.choice(["", "", "NA", "N/A", "#N/A", "NULL", "nan", ".", "-", "k.A.", "#NV", " ", "\\N"])
    truths = rng.choice([("true", "false"), ("TRUE", "FALSE"), ("WAHR", "FALSCH"), ("yes", "no"), ("1", "0")])
    date_format = rng.choice(["%Y-%m-%d", "%d.%m.%Y", "%d/%m/%Y", "%m/%d/%Y", "%Y-%m-%d 00:00:00", "%d-%b-%Y"])
    as_floats, pad = rng.random() < 0.3, rng.choice(["{}", "{}", " {}", "{}  "])

    def spell(value):
        if value is None:
            return missing
        if isinstance(value, bool):
            return truths[not value]
        if isinstance(value, date):
            return value.strftime(date_format)
        if not isinstance(value, str):
            value = f"{float(value) if as_floats else value:_}".replace(".", mark).replace("_", group)
        return pad.format(value)

    return spell


def lay_out(rng, table, spell):
    """Return the rows of a sheet, and the numbers of those that hold the records."""
    case = rng.choice([str, str.upper, str.title, lambda name: f" {name.replace(' ', '_')} "])
    header, order = [*map(case, NAMES), "Notes", "Notes", ""], rng.sample(range(len(NAMES) + 3), len(NAMES) + 3)
    rows = rng.choice([[], [["Patient list 2024"], []], [[], ["Exported by", "ward 3"], ["age"], []]])
    rows, numbers = [*rows, [header[index] for index in order]], []
    for record in table:
        rows += [[]] * (rng.random() < 0.05)
        cells = [*map(spell, record), rng.choice(NOTES[:-2]), "", ""]
        rows.append([cells[index] for index in order])
        numbers.append(len(rows))
    return rows + rng.choice([[], [[], []], [["* values as measured"]], [[], ["Source: registry"]]]), numbers


def save_text(rng, table, path):
    rows, numbers = lay_out(rng, table, make_speller(rng))
    delimiter, end, text = rng.choice(",;\t|"), rng.choice(["\n", "\r\n", "\r"]), io.StringIO()
    if rng.random() < 0.4:  # as a spreadsheet saves it
        rows = [row + [""] * (len(NAMES) + 3 - len(row)) for row in rows]
    if rng.random() < 0.2:
        text.write(f"sep={delimiter}{end}")
    quoting = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    for row in rows:
        line = io.StringIO()
        csv.writer(line, delimiter=delimiter, quoting=quoting).writerow(row)
        text.write(line.getvalue()[:-2] + end)
    encoding = rng.choice(["utf-8", "utf-8-sig", "cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
    content = text.getvalue().removesuffix(rng.choice(["", end])).encode(encoding)
    if rng.random() < 0.1:
        with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
            archive.writestr("table.csv", content)
    else:
        path.write_bytes(gzip.compress(content) if rng.random() < 0.1 else content)
    return numbers


def save_workbook(rng, table, path):
    rows, numbers = lay_out(rng, table, rng.choice([lambda value: value, make_speller(rng)]))
    workbook, margin = openpyxl.Workbook(), [None] * rng.randrange(3)
    workbook.active.append(["Read me", "The records are on the next sheet"])
    sheet = workbook.create_sheet("Daten & mehr")
    for row in rows:
        sheet.append([*margin, *(None if cell == "" else cell for cell in row)])
    workbook.save(path)
    return numbers


def save_parquet(rng, table, path):
    columns = [pa.array(cells) for cells in zip(*table, strict=True)]
    columns[1] = columns[1].cast(rng.choice([pa.int16(), pa.float64(), pa.string()]))
    columns[2] = columns[2].cast(rng.choice([pa.float32(), pa.float64()]))
    columns[5] = rng.choice([columns[5], columns[5].dictionary_encode(), columns[5].cast(pa.large_string())])
    columns[7] = columns[7].cast(rng.choice([pa.date32(), pa.timestamp("ns")]))
    nested = pa.array([[1]] * len(table))
    pq.write_table(pa.table([nested, *columns], ["list", *NAMES]), path, row_group_size=rng.choice([7, 10**6]))
    return list(range(1, len(table) + 1))


def check_saved_form(save, seed, num_rows, folder):
    rng = random.Random(seed)
    table, path = make_table(rng, num_rows), folder / rng.choice(["a.csv", "a.xlsx", "a.txt", "a"])
    numbers = save(rng, table, path)
    read = read_table(path, NAMES)
    assert read.rows.tolist() == numbers, seed
    for name, cells in zip(NAMES, zip(*table, strict=True), strict=True):
        if isinstance(cells[0], str | date):
            assert read.values(name).tolist() == [cell and str(cell) for cell in cells], (seed, name)
        else:
            np.testing.assert_array_equal(read.values(name), np.array(cells, float), f"seed {seed}, {name}")


@pytest.mark.parametrize(("save", "num_forms"), [(save_text, 25), (save_workbook, 5), (save_parquet, 4)])
def test_saved_forms_give_the_original_values(save, num_forms, tmp_path):
    for seed in range(num_forms):
        check_saved_form(save, seed, 25, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("save", "num_forms"), [(save_text, 500), (save_workbook, 100), (save_parquet, 30)])
def test_many_saved_forms_give_the_original_values(save, num_forms, tmp_path):
    for seed in range(100, 100 + num_forms):
        check_saved_form(save, seed, 2 + seed % 40, tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("save", "seed"), [*((save_text, seed) for seed in range(4)), (save_parquet, 1)])
def test_files_of_several_chunks_give_the_original_values(save, seed, tmp_path):
    check_saved_form(save, seed, 50_000, tmp_path)
