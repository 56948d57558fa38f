"""The no-code settings for rare codes, tails, short runs and many categories."""

import foedus
import numpy as np
import pytest
from foedus.extensions.no_code.histograms import (
    MAGNITUDES,
    Bin,
    compute_moments,
    compute_skewness,
    find_magnitudes,
    looks_constant,
    refine_bins,
    split_bins,
    trim_tails,
)
from foedus.extensions.no_code.model import TabularModel
from foedus.extensions.no_code.plan import TabularPlan
from foedus.extensions.no_code.preprocessing import Categorical, Classes, Numeric, Preprocessing
from foedus.extensions.no_code.recipe import build_run
from foedus.extensions.no_code.statistics import Statistics
from scipy.stats import skew
from sklearn.metrics import r2_score
from tabular_data import make_patients, make_plan, write_sites

TABULAR = {"target": "y", "features": ["code", "year", "ward"], "model": "logistic", "classes": ["0", "1"]}
PLAN = TabularPlan.model_validate({"name": "t", "tabular": TABULAR, "privacy": {"target_epsilon": 8}})
FEATURES = (
    Numeric(column="code", centre=1.00005, scale=3e-5),
    Numeric(column="year", centre=2015, scale=3),
    Categorical(column="ward", shares=dict.fromkeys(range(50), 0.02)),
)
PREPROCESSING = Preprocessing(features=FEATURES, target=Classes(column="y", labels=("0", "1")))
STATISTICS = Statistics(PREPROCESSING, 14_000, 5, (), (), (13_800, 200), constants=("code", "year"))


@pytest.mark.parametrize(
    ("bins", "expected"),
    [
        ([Bin(1.0, 1.0001, 900)], True),
        ([Bin(1e-4, 4e-4, 900)], False),  # the noise has prevented a zoom
        ([Bin(7.3 + step / 50, 7.32 + step / 50, 100) for step in range(9)], False),
    ],
)
def test_only_a_single_narrow_bin_looks_constant(bins, expected):
    assert looks_constant(bins) == expected


def test_a_rare_code_that_the_noise_hides_is_an_ordinary_input():
    code, year, _ = TabularModel.from_model(build_run(PLAN, STATISTICS)[1]).preprocessing.features
    np.testing.assert_allclose(code.encode(np.array([1.0, 2.0]))[:, 0], [0, 1], atol=1e-3)
    assert year.scale == 3


def test_many_categories_do_not_widen_the_clip_norm():
    assert build_run(PLAN, STATISTICS)[0].privacy.clip_norm == pytest.approx(1.3 * (1 + 2 + 0.98) ** 0.5)


def estimate_bins(values, deviation, rng):
    def count(edges):
        return rng.normal(np.histogram(values, [-np.inf, *edges, np.inf])[0], deviation)

    bins = find_magnitudes(count(MAGNITUDES), deviation)
    edges = split_bins(bins, deviation)
    return trim_tails(refine_bins(bins, edges, count(edges), deviation))


@pytest.mark.parametrize("sign", [1, -1])
@pytest.mark.parametrize("kind", ["just beyond a power of four", "mostly zero", "two modes", "skewed"])
def test_a_tail_is_neither_inflated_nor_dropped(kind, sign):
    rng = np.random.default_rng(0)
    columns = {
        "just beyond a power of four": rng.normal(52_000, 6500, 3000),
        "mostly zero": np.r_[np.zeros(600), rng.uniform(16, 64, 90)],
        "two modes": np.r_[rng.normal(0.8, 0.05, 3000), rng.uniform(4, 16, 100)],
        "skewed": rng.lognormal(10, 0.5, 3000),
    }
    values = sign * columns[kind]
    found = [estimate_bins(values, 10, rng) for _ in range(40)]
    assert np.median([compute_moments(bins)[1] for bins in found]) == pytest.approx(values.std(), rel=0.2)
    assert np.median([compute_skewness(bins) for bins in found]) == pytest.approx(skew(values), rel=0.5, abs=0.3)


def test_a_run_of_two_rounds_does_not_overshoot(tmp_path):
    patients = make_patients(3000)
    patients.to_csv(tmp_path / "all.csv", index=False)
    history = foedus.simulate_tabular(make_plan(epsilon=8, rounds=2), write_sites(tmp_path, patients))
    assert r2_score(patients.cost, foedus.predict(history.model, tmp_path / "all.csv").columns["predicted_cost"]) > 0.4


@pytest.mark.parametrize(("rounds", "least"), [(5, 0.8), (10, 0.9)])
def test_a_short_run_without_dp_does_not_oscillate(tmp_path, rounds, least):
    patients = make_patients(1500)  # least squares reaches 0.95
    patients.to_csv(tmp_path / "all.csv", index=False)
    history = foedus.simulate_tabular(make_plan(rounds=rounds), write_sites(tmp_path, patients))
    predicted = foedus.predict(history.model, tmp_path / "all.csv").columns["predicted_cost"]
    assert r2_score(patients.cost, predicted) > least
