"""Data dictionaries at one site: checks, conversion, combined rows and the limit on what a server can try."""

import numpy as np
import pandas as pd
import pytest
from foedus.client_sdk.analytics.records import Records, read_table_records
from foedus.client_sdk.tables.dictionary.units import convert_unit
from foedus.client_sdk.tables.options import ReadOptions
from foedus.client_sdk.tables.registered import find_table
from foedus.client_sdk.tabular.rows import RegisteredRows, read_file
from foedus.core.configuration import validate
from foedus.errors import ConfigError, SiteVeto
from foedus.privacy.analytics.dictionary import Variable
from foedus.privacy.analytics.policy import QueryPolicy
from foedus.privacy.analytics.query import Query

SEX = {"type": "category", "categories": {"female": ["F", 2], "male": ["M", 1]}}
KG = {"type": "number", "unit": "kg", "range": [30, 250]}


def conform(folder, cells, definition, header="x", **options):
    pd.DataFrame({"id": range(100, 100 + len(cells)), header: cells}).to_csv(folder / "t.csv", index=False)
    rows = read_file(folder / "t.csv", ["x"], None, ReadOptions(**options))
    return rows.select_columns({"X": Variable(**definition)})["x"].tolist()


@pytest.mark.parametrize(
    ("value", "source", "target", "molar_mass", "expected"),
    [
        (172, "lbs", "kg", None, 172 * 0.45359237),
        (98.6, "°f", "°C", None, 37),
        (90, "mg/dl", "mmol/L", 180.16, 900 / 180.16),
        (88.4, "µmol/l", "mg/dL", 113.12, 88.4 * 113.12e-4),
        (16, "kpa", "mmHg", None, 120.01),
        (18, "months", "years", None, 1.5),
        (25, "kg/m²", "kg/m^2", None, 25),
        (7, "10^9/l", "10^9/L", None, 7),
        (90, "mg/dl", "mmol/L", None, None),
        (48, "mmol/mol", "%", None, None),
        (48, "mmol/mol", "mg/g", None, None),
        (40, "u/l", "g/l", None, None),
        (1, "kg", "9**9**9**9", None, None),
        (1, "°c/min", "kg", 5, None),
    ],
)
def test_units_convert_only_where_the_meaning_is_certain(value, source, target, molar_mass, expected):
    found = convert_unit(np.array([value], float), source, target, molar_mass)
    assert found is None if expected is None else found[0] == pytest.approx(expected, rel=1e-5)


def test_unit_comes_from_the_cells_an_option_or_the_header(tmp_path):
    expected = pytest.approx([100 * 0.45359237, 200 * 0.45359237])
    assert conform(tmp_path, ["100 lb", "200 LB"], KG) == expected
    assert conform(tmp_path, [100, 200], KG, units={"x": "lb"}) == expected
    assert conform(tmp_path, [100, 200], KG, "Weight (lb)", rename={"x": "Weight (lb)"}) == expected
    assert conform(tmp_path, [100, 200], KG, "Weight (first)", rename={"x": "Weight (first)"}) == [100, 200]
    assert conform(tmp_path, ["86 °F", "104 °F"], {"type": "number", "unit": "°C", "range": [30, 40]})[1] == 40


@pytest.mark.parametrize(
    ("cells", "definition", "expected"),
    [
        (["m", " FEMALE ", None, "F"], SEX, ["male", "female", None, "female"]),
        ([1.0, 2.0, None], SEX, ["male", "female", None]),
        (["ja", "nein"], {"type": "category", "categories": ["yes", "no"]}, ["yes", "no"]),
        (["yes", "unknown", "no"], {"type": "boolean"}, pytest.approx([1, np.nan, 0], nan_ok=True)),
        ([None, None], SEX | {"optional": True}, [None, None]),
    ],
)
def test_spellings_become_the_agreed_values(tmp_path, cells, definition, expected):
    assert conform(tmp_path, cells, definition) == expected


@pytest.mark.parametrize(
    ("cells", "definition", "detail"),
    [
        ([70, 999, 80], KG, "1 of 3 cells are outside 30 to 250 kg: 999, first in row 3"),
        (["70 cm", "80 cm"], KG, "'cm' cannot be converted"),
        (["heavy", "light"], KG, "'heavy'"),
        ([None, None], KG, "no values"),
        (["M", "diverse"], SEX, "'diverse'"),
        ([0, 1], SEX, "not among"),
        ([1, 2], {"type": "boolean"}, "neither true nor false"),
    ],
)
def test_refusal_is_the_same_whatever_its_cause(tmp_path, cells, definition, detail):
    with pytest.raises(ConfigError) as refused:
        conform(tmp_path, cells, definition)
    assert str(refused.value) == "column 'x' does not fit the data dictionary"
    assert detail in refused.value.hint


@pytest.mark.parametrize(
    ("definition", "message"),
    [
        ({"type": "category"}, "needs categories"),
        ({"type": "category", "categories": {"male": "m", "missing": "M"}}, "could mean"),
        ({"type": "category", "categories": [["a"]]}, "expected names"),
        (SEX | {"combine": "mean"}, "cannot be combined"),
        ({"type": "boolean", "unit": "kg"}, "need type"),
        (KG | {"range": [5, 1]}, "low < high"),
    ],
)
def test_invalid_definitions_are_explained(definition, message):
    with pytest.raises(ConfigError, match=message):
        validate(Variable, definition, "the dictionary")


@pytest.mark.parametrize("rule", ["first", "last", "first-row", "min", "max", "mean", "sum"])
def test_each_person_becomes_one_record_as_in_pandas(tmp_path, rule):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"id": rng.integers(1, 80, 300), "x": rng.normal(70, 9, 300).round(1)})
    frame["x"] = frame.x.mask(rng.random(300) < 0.5)
    frame.assign(y=frame.x).to_csv(tmp_path / "t.csv", index=False)
    rows = read_file(tmp_path / "t.csv", ["x", "y"], "id", ReadOptions())
    found = rows.select_columns({"x": Variable(type="number", combine=rule)})
    groups = frame.groupby("id", sort=False).x
    special = {"first-row": lambda one: one.iloc[0], "sum": lambda one: one.sum(min_count=1)}
    np.testing.assert_allclose(found["x"], groups.agg(special.get(rule, rule)))
    np.testing.assert_allclose(found["y"], groups.first())
    np.testing.assert_allclose(rows.columns["x"], groups.agg(special["first-row"]))  # the order of the held-out mask


@pytest.fixture
def home(tmp_path):
    (tmp_path / "t.csv").write_text("id,age,sex\n1,,M\n1,50,M\n2,104,female\n3,61,m\n")
    (tmp_path / "policy.toml").write_text('[data.tables.t]\npath = "t.csv"\ncolumns = ["age", "sex"]\nperson = "id"\n')
    return tmp_path


def make_query(**dictionary):
    question = {"kind": "top", "column": "SEX", "categories": ["female", "male"]}
    return Query.model_validate({"name": "q", "question": question, "dictionary": dictionary})


def test_query_counts_people_by_the_agreed_categories(home):
    query = make_query(sex=SEX)
    assert read_table_records(find_table(home, query.columns), home, query).compute_counters(query).tolist() == [
        1,
        2,
        0,
    ]
    with pytest.raises(ConfigError, match="needs a registered table"):
        Records({"SEX": ["M"]}).compute_counters(query)


def test_policy_on_columns_covers_the_dictionary():
    with pytest.raises(SiteVeto, match="'age'"):
        QueryPolicy(columns=("SEX",)).require(make_query(age={"type": "number"}))


def test_a_server_can_try_only_a_few_definitions(home):
    def ask(high, name="age", **options):
        query = make_query(**{name: {"type": "number", "range": [0, high]}})
        read_table_records(find_table(home, query.columns), home, query, **options)

    def train(high, combine="first"):
        variable = Variable(type="number", range=(0, high), combine=combine)
        return RegisteredRows(home).read(["age"]).select_columns({"age": variable})

    ask(200, preview=True)
    for high in (120, 115, 110):
        ask(high)
    train(105)
    with pytest.raises(ConfigError, match="does not fit"):
        ask(100)
    for attempt in (lambda: ask(104), lambda: ask(103), lambda: ask(103, "A_GE"), lambda: train(103)):
        with pytest.raises(SiteVeto, match="at most 5 definitions"):
            attempt()
    assert train(120, "max")["age"].tolist() == [50, 104, 61]
