"""The no-code settings for rare codes and for many categories."""

import numpy as np
import pytest
from foedus.extensions.no_code.histograms import Bin, looks_constant
from foedus.extensions.no_code.model import TabularModel
from foedus.extensions.no_code.plan import TabularPlan
from foedus.extensions.no_code.preprocessing import Categorical, Classes, Numeric, Preprocessing
from foedus.extensions.no_code.recipe import build_run
from foedus.extensions.no_code.statistics import Statistics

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
