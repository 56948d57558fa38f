"""Tabular plans on local files, with default settings, against scikit-learn on the pooled rows."""

import csv
import json
import re
from types import SimpleNamespace

import foedus
import numpy as np
import pandas as pd
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.errors import ConfigError
from foedus.extensions.no_code.histograms import MAGNITUDES, compute_moments, find_magnitudes
from foedus.extensions.no_code.model import TabularModel
from foedus.models.modelfile import write_model
from loopback import toy_model
from sklearn.datasets import load_diabetes
from sklearn.linear_model import LinearRegression, LogisticRegression
from sklearn.metrics import accuracy_score, r2_score
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from tabular_data import FEATURES, make_patients, make_plan, write_sites

TRAIN, TEST = make_patients(4000), make_patients(1000, seed=1)
OUTCOMES = ["home", "=ward", "intensive care"]


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sites")
    TEST.to_csv(folder / "test.csv", index=False)
    return write_sites(folder, TRAIN)


@pytest.fixture(scope="module")
def classifier(files):
    return foedus.simulate_tabular(make_plan("outcome", "logistic", tabular={"classes": OUTCOMES}), files).model


def encode(frame):
    return pd.get_dummies(frame[FEATURES].fillna(TRAIN.dose.mean()), drop_first=True)


@pytest.mark.slow
@pytest.mark.sample("cost-linear-4")
@pytest.mark.parametrize("epsilon", [None, 4])
@pytest.mark.parametrize(
    ("target", "model"),
    [("cost", "linear"), ("cost", "mlp"), ("readmitted", "logistic"), ("readmitted", "mlp"), ("outcome", "logistic")],
)
def test_defaults_come_close_to_pooled_training(files, target, model, epsilon):
    classes = {"cost": [], "readmitted": ["no", "yes"], "outcome": OUTCOMES}[target]
    history = foedus.simulate_tabular(make_plan(target, model, epsilon, {"classes": classes}), files)
    predicted = foedus.predict(history.model, files[0].with_name("test.csv")).columns[f"predicted_{target}"]
    pooled = make_pipeline(StandardScaler(), LogisticRegression() if classes else LinearRegression())
    expected = pooled.fit(encode(TRAIN), TRAIN[target]).score(encode(TEST), TEST[target])
    assert expected > 0.8
    tolerance = 0.06 if epsilon else 0.025
    assert (accuracy_score if classes else r2_score)(TEST[target], predicted) > expected - tolerance
    if classes:
        assert history.rounds[-1].metrics["accuracy"] == pytest.approx(expected, abs=0.08)
    else:
        assert history.rounds[-1].metrics["mae"] == pytest.approx(np.abs(predicted - TEST.cost).mean(), rel=0.3)
    stated = [re.search(r"ε = ([\d.]+)", one.text)[1] for one in history.notices if one.code == "tabular_privacy"]
    assert [float(one) for one in stated] == ([pytest.approx(3.99, abs=0.01)] if epsilon else [])


def test_statistics_find_scales_of_any_magnitude_and_no_names(classifier):
    features = {one.column: one for one in TabularModel.from_model(classifier).preprocessing.features}
    for name in ("year", "ph", "income", "dose"):
        assert 0.6 < features[name].scale / TRAIN[name].std() < 1.6, name
        assert features[name].centre == pytest.approx(TRAIN[name].mean(), abs=0.5 * TRAIN[name].std()), name
    assert features["dose"].missing == pytest.approx(0.1, abs=0.02)
    assert sorted(features["ward"].shares.values())[-3:] == pytest.approx([1 / 3] * 3, abs=0.03)
    assert b"cardiology" not in classifier.frozen["preprocessing"]


def test_predictions_do_not_depend_on_the_files_form_or_other_rows(classifier, files, tmp_path):
    expected = foedus.predict(classifier, files[0].with_name("test.csv")).frame().probability_home.to_numpy()
    rows = TEST[FEATURES[::-1]].assign(ward=TEST.ward.str.upper(), smoker=TEST.smoker.map({"yes": "ja", "no": "nein"}))
    rows[:40].rename(columns=str.upper).to_csv(tmp_path / "a.csv", sep=";", decimal=",", encoding="utf-16", index=False)
    rows[:40].to_excel(tmp_path / "b.xlsx", startrow=2, index=False)
    TEST[:1].to_parquet(tmp_path / "c.parquet")
    for name, count in (("a.csv", 40), ("b.xlsx", 40), ("c.parquet", 1)):
        predictions = foedus.predict(classifier, tmp_path / name)
        np.testing.assert_allclose(predictions.columns["probability_home"], expected[:count], rtol=1e-5)
        assert not predictions.warnings


def test_predict_command_keeps_rows_and_writes_formulas_as_text(classifier, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / "model.safetensors", classifier)
    (tmp_path / "new.csv").write_text(
        "=note,year,ph,income,dose,ward,smoker\n"
        "=1+1,2018,7.4,40000,-0.0002,cardiology,no\n"
        "\n"
        "@SUM(A1),,,,,,\n"
        "007,2018,740,40000,-0.0002,+unseen,no\n"
    )
    result = CliRunner().invoke(root, ["site", "predict", "new.csv", "--json"], catch_exceptions=False)
    warnings = json.loads(result.stdout)["data"]["warnings"]
    assert [("'ph'" in one, "'ward'" in one, "row 5" in one) for one in warnings] == [(1, 0, 1), (0, 1, 1)]
    header, *rows = csv.reader((tmp_path / "predictions.csv").read_text().splitlines())
    assert header[:2] + header[-4:-2] == ["source_row", "'=note", "predicted_outcome", "probability_home"]
    assert [row[:2] for row in rows] == [["2", "'=1+1"], ["4", "'@SUM(A1)"], ["5", "007"]]
    assert (rows[0][5], rows[0][-4], rows[2][6]) == ("-0.0002", "'=ward", "'+unseen")
    assert [sum(map(float, row[-3:])) for row in rows] == pytest.approx([1, 1, 1])
    assert CliRunner().invoke(root, ["site", "predict", "new.csv", "--out", "./new.csv"]).exit_code != 0
    assert (tmp_path / "new.csv").read_text().startswith("=note")


def test_predict_applies_the_meaning_of_the_registered_table(classifier, files, tmp_path):
    (tmp_path / "policy.toml").write_text(
        f'[data.tables.t]\npath = "t.csv"\ncolumns = {[*FEATURES, "outcome"]}\n'
        'options = { rename = { year = "Jahr", outcome = "Ausgang" }, missing = { dose = ["999"] } }\n'
    )
    expected = foedus.predict(classifier, files[0].with_name("test.csv")).columns["probability_home"]
    for header in ("Jahr", "year"):
        TEST[FEATURES].fillna(999).rename(columns={"year": header}).to_csv(tmp_path / "new.csv", index=False)
        found = foedus.predict(classifier, tmp_path / "new.csv", home=tmp_path).columns["probability_home"]
        np.testing.assert_allclose(found, expected)


def test_predict_refuses_text_for_a_number_and_other_models(classifier, tmp_path):
    TEST[:5].assign(ph=["7.4", "7.4", "acidic", "7.3", "7.5"]).to_csv(tmp_path / "new.csv", index=False)
    with pytest.raises(ConfigError) as refusal:
        foedus.predict(classifier, tmp_path / "new.csv")
    assert "row 4" in refusal.value.hint
    with pytest.raises(ConfigError, match="not from the tabular task"):
        foedus.predict(toy_model(), tmp_path / "new.csv")


@pytest.mark.parametrize(
    ("plan", "message"),
    [
        (make_plan("outcome", "linear"), "is not a number"),
        (make_plan("outcome", "logistic"), "is not one of the classes '0', '1'"),
        (make_plan("cost", "logistic"), "too few rows"),
        (make_plan("ph"), "listed twice"),
        (make_plan(aggregator={"name": "krum", "f": 2}), "needs 7 sites"),
    ],
)
def test_plan_that_does_not_suit_the_tables_is_refused(files, plan, message):
    with pytest.raises(ConfigError, match=message):
        foedus.simulate_tabular(plan, files)


def test_misspelt_rare_class_is_refused(tmp_path):
    files = write_sites(tmp_path, TRAIN.assign(loan=np.where(TRAIN.index % 30, "repaid", "default")))
    with pytest.raises(ConfigError, match="is not one of the classes"):
        foedus.simulate_tabular(make_plan("loan", "logistic", 8, {"classes": ["repaid", "defualt"]}), files)


def test_a_wrong_home_or_a_data_frame_is_refused(files, classifier, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_model(tmp_path / "model.safetensors", classifier)
    command = ["site", "predict", str(files[0].with_name("test.csv"))]
    assert CliRunner().invoke(root, command).exit_code == 0
    assert "is not a site's home" in str(CliRunner().invoke(root, [*command, "--home", "typo"]).exception)
    with pytest.raises(ConfigError, match="got a DataFrame"):
        foedus.predict(classifier, TEST)


@pytest.mark.slow
def test_imbalance_and_a_sites_own_label_are_reported(tmp_path, caplog):
    labels = np.where(TRAIN.index % 20, "repaid", np.where(TRAIN.index < 1500, "charged off", "default"))
    plan = make_plan("loan", "logistic", 8, {"classes": ["repaid", "default"]}, rounds=1)
    foedus.simulate_tabular(plan, write_sites(tmp_path, TRAIN.assign(loan=labels)))
    assert "--replace" in caplog.text
    assert re.search(r"about 9\d% of the rows have the class 'repaid'", caplog.text)


@pytest.mark.slow
def test_simulate_command_warns_of_suspect_columns_and_repeats_its_result(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    days = pd.Timestamp("2024-01-01") + pd.to_timedelta(TRAIN.index % 60, "D")
    other_site = TRAIN.year > 2020
    frame = TRAIN.assign(
        day=days, income=TRAIN.income.mask(other_site, TRAIN.income / 1000), ph=TRAIN.ph.mask(other_site, 999)
    )
    features = json.dumps([*FEATURES, "day"])
    (tmp_path / "plan.toml").write_text(
        f'name = "a"\nprivacy = "none"\n[tabular]\ntarget = "cost"\nmodel = "linear"\nfeatures = {features}'
    )
    words = [
        "simulate",
        "plan.toml",
        "--missing",
        "ph:999",
        "--json",
        *(f"--table={one}" for one in write_sites(tmp_path, frame)),
    ]
    first, second = (
        json.loads(CliRunner().invoke(root, words, catch_exceptions=False).stdout)["data"] for _ in range(2)
    )
    assert first == second
    texts = [one["text"] for one in first["notices"] if one["level"] == "warning"]
    assert [" ".join(text.split()[:3]) for text in texts] == [
        "'income' has values",
        "'ph' is missing",
        "'day' has many",
        "Secure aggregation may",
    ]


@pytest.mark.slow
def test_wide_table_is_split_over_queries_and_identifiers_are_dropped(tmp_path):
    rng = np.random.default_rng(0)
    frame = TRAIN.assign(
        name=[f"patient {row}" for row in range(len(TRAIN))], code=rng.choice([10, 20, 999], len(TRAIN))
    )
    extra = {f"x{i}": rng.choice(["p", "q"], len(frame)) if i % 2 else rng.normal(size=len(frame)) for i in range(44)}
    features = [*FEATURES, "name", "code", *extra]
    plan = make_plan(epsilon=8, tabular={"features": features, "categorical": ["code"], "ranges": {"ph": [7.3, 7.5]}})
    history = foedus.simulate_tabular(plan, write_sites(tmp_path, frame.assign(**extra)))
    found = {one.column: one for one in TabularModel.from_model(history.model).preprocessing.features}
    assert set(found) | {"name"} == set(features)
    assert "name" not in found or sum(found["name"].shares.values()) < 0.1  # noise can pass for a category
    assert (found["code"].kind, found["ph"].centre) == ("codes", pytest.approx(7.4))
    assert history.rounds[-1].metrics["mae"] < 0.5 * TRAIN.cost.std()


def test_the_statement_includes_the_statistics_and_excluded_sites_take_no_part(files):
    plan = make_plan(epsilon=4, rounds=2, cohort={"exclude": ["site-1"]})
    history = foedus.simulate_tabular(plan, [files[0], *files])
    assert history.spec.num_sites == history.spec.plan.cohort.minimum == len(files)
    assert re.search(r"together cost each record ε = ([\d.]+)", history.privacy)
    assert "secagg_protected" in [notice.code for notice in history.notices]


@pytest.mark.slow
@pytest.mark.parametrize(("num_rows", "is_rough"), [(390, True), (730, False)])
def test_the_warning_of_rough_statistics_does_not_depend_on_luck(tmp_path, caplog, monkeypatch, num_rows, is_rough):
    # The counts have noise of ±40. In some trials, it lifts 390 rows above ten times that.
    files = write_sites(tmp_path, TRAIN[:num_rows])
    monkeypatch.setattr(
        "foedus.extensions.no_code.simulation.os", SimpleNamespace(urandom=np.random.default_rng(0).bytes)
    )
    for trial in range(8):
        caplog.clear()
        foedus.simulate_tabular(make_plan("cost", "linear", 1, rounds=1), files)
        assert ("the statistics are rough" in caplog.text) == is_rough, trial


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("num_rows", [330, 700])
def test_noise_in_empty_bins_does_not_inflate_the_scale(sign, num_rows):
    values, rng = sign * load_diabetes().target, np.random.default_rng(0)
    shares = np.histogram(values, [-np.inf, *MAGNITUDES, np.inf])[0] / len(values)
    found = [find_magnitudes(rng.normal(num_rows * shares, 40), 40) for _ in range(400)]
    ratios = [compute_moments(bins)[1] / values.std() for bins in found if bins]
    assert len(ratios) > 350
    assert max(ratios) < 20  # the first histogram's bins are coarse
    assert np.median(ratios) == pytest.approx(1, abs=0.2)
