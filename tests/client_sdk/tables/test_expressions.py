"""Derived columns and row filters, and drafts of data dictionaries."""

import tomllib

import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.tables.options import ReadOptions
from foedus.client_sdk.tables.reader import read_table
from foedus.client_sdk.tables.registered import describe_file, read_entry
from foedus.client_sdk.tabular.rows import read_file
from foedus.core.configuration import validate
from foedus.errors import ConfigError, SiteVeto
from foedus.privacy.analytics.dictionary import Variable

NAN = np.nan


@pytest.fixture
def file(tmp_path):
    (tmp_path / "t.csv").write_text(
        "id,Age,Body Weight,height,ward,smoker,admitted,discharged\n"
        "1,17,81 kg,180,ICU,yes,2024-02-27,2024-03-01\n"
        "2,40,64 kg,0,surgery,no,2024-01-01,\n"
        "3,,50 kg,100,,yes,2023-12-31,2024-01-01\n"
    )
    return tmp_path / "t.csv"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("body_weight / (height / 100) ** 2", [25, NAN, 50]),
        ("days(admitted, discharged)", [3, NAN, 1]),
        ("18 <= age < 65", [0, 1, NAN]),
        ("age > 18 or smoker == 'yes'", [1, 1, 1]),
        ("age > 18 and not smoker", [0, 1, 0]),
        ("ward not in ('icu', 'other')", [0, 1, NAN]),
        ("age in (-1, 17)", [1, 0, NAN]),
        ("0 if missing(age) else max(age, 18)", [18, 40, 0]),
        ("age ** 0 + 9 ** 9 ** 9 ** 9", [NAN] * 3),
    ],
)
def test_expression_is_computed_for_each_row(file, text, expected):
    np.testing.assert_allclose(read_table(file, ["x"], ReadOptions(derive={"x": text})).values("x"), expected)


@pytest.mark.parametrize(
    "text", ["open(age)", "age.real", "age[0]", "age = 1", "'age' > 3", "1 + 1", "x + 1", "ward in (ICU,)", "-" * 999]
)
def test_unsupported_expression_is_refused(text):
    with pytest.raises(ConfigError, match=r"expression|column|quotation"):
        validate(ReadOptions, {"derive": {"x": text}}, "the options")


def test_registered_table_is_filtered_and_keeps_its_inputs_unavailable(file):
    options = ReadOptions(derive={"m": "height / 100", "twice": "2 * m"}, where=("smoker",))
    entry, _ = describe_file(file, ["twice", "age"], "id", options)
    table = read_entry(entry, file.parent)
    assert (list(table.columns), table.values("twice").tolist()) == (["twice", "age"], [3.6, 2])
    assert (table.people.tolist(), entry.options.types["smoker"]) == (["1", "3"], "boolean")
    with pytest.raises(SiteVeto):
        read_entry(entry, file.parent, ["height"])
    with pytest.raises(ConfigError, match="person ID"):
        describe_file(file, ["x"], "id", ReadOptions(derive={"x": "id + 0"}))
    with pytest.raises(ConfigError, match="empty"):
        describe_file(file, ["age"], "id", ReadOptions(where=("age > 200",)))


def test_draft_fits_its_table_and_copies_no_value_of_few_people(tmp_path):
    index = np.arange(120)
    columns = {
        "id": index // 12 * 100 + index % 12 * (index >= 12),  # the first person has twelve rows
        "name": [f"Name{chr(65 + one % 26)}{chr(65 + one // 26)}" for one in index],
        "born": "1951-03-17",
        "weight": [f"{51.3 + one / 2} kg" for one in index],
        "ward": np.where(index % 2, 'a "b"', "ICU"),
        "diagnosis": np.where(index < 12, "kuru", "asthma"),
    }
    pd.DataFrame(columns).to_csv(file := tmp_path / "t.csv", index=False)
    arguments = ["site", "data", "draft", str(file), "--person", "id", "--derive", "heavy = weight > 90"]
    result = CliRunner().invoke(root, arguments, catch_exceptions=False)
    dictionary = tomllib.loads(result.stdout)["dictionary"]
    assert list(dictionary) == ["weight", "ward", "diagnosis", "heavy"]
    assert dictionary["weight"] == {"type": "number", "unit": "kg", "range": [30, 130]}
    assert not any(value in result.output for value in ("kuru", "NameA", "1951"))
    assert "'diagnosis' has 1 more" in result.stderr
    assert "before you share it" in result.stderr
    rows = read_file(file, ["weight", "ward"], "id", ReadOptions())
    assert set(rows.select_columns({name: Variable(**one) for name, one in dictionary.items()})["ward"]) == {
        "ICU",
        'a "b"',
    }
