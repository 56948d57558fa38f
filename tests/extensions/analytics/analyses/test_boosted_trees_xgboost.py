"""Boosted trees against XGBoost on the pooled records, and the exported model in XGBoost."""

import io
import json

import numpy as np
import pytest
from analyses import fit
from foedus.extensions.analytics.analyses.boosting.outcome import split_rows
from foedus.extensions.analytics.analyses.methods.boosted_trees import BoostedTrees

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", autouse=True)
def _import_references():
    """Import late, so that collecting the quick tier does not pay for it."""
    global pd, xgboost, datasets, metrics
    pd, xgboost, datasets, metrics = map(
        pytest.importorskip, ("pandas", "xgboost", "sklearn.datasets", "sklearn.metrics")
    )


def draw_patients(size, seed, intercept=-1.5, wards=("medical", "surgical", "icu", "cardiac", "day")):
    rng = np.random.default_rng(seed)
    ward, code = rng.integers(len(wards), size=size), np.minimum(rng.geometric(0.04, size), 80) - 1
    frame = pd.DataFrame(
        {
            "age": rng.normal(62, 14, size).round(),
            "crp": rng.lognormal(1, 1.5, size).round(1),
            "troponin": np.where(rng.random(size) < 0.8, 0, rng.lognormal(-18, 2, size)),
            "ph": rng.normal(7.4, 0.05, size).round(2),
            "cost": -rng.lognormal(25, 1, size),
            "smoker": rng.random(size) < 0.3,
            "ward": pd.Categorical.from_codes(ward, wards),
            "code": pd.Categorical.from_codes(code, [str(100 - index) for index in range(80)]),
        }
    )
    is_unmeasured = rng.random(size) < 0.25
    score = (frame.age - 62) / 14 * np.where(frame.smoker, 1.2, -0.2) + 12 * abs(frame.ph - 7.4)
    score += np.where(is_unmeasured, -1, 0.5 * np.log1p(frame.crp) * np.isin(ward, (0, 2)))
    score += 1.5 * (frame.troponin > 3e-8) + 0.6 * np.sin(code * 2.0)
    frame.loc[is_unmeasured, "crp"] = np.nan
    frame.loc[rng.random(size) < 0.05, "ward"] = np.nan
    return frame, (score + intercept + rng.logistic(size=size)).to_numpy()


def train(frame, outcomes, **settings):
    """Fit over four unequal sites. Return the result, and the rows of the training and the test records."""
    columns, dictionary = {"y": np.asarray(outcomes, float)}, {}
    for name, column in frame.items():
        if isinstance(column.dtype, pd.CategoricalDtype):
            dictionary[name] = {"type": "category", "categories": list(column.cat.categories)}
            columns[name] = np.where(column.isna(), np.nan, column.cat.codes)
        else:
            dictionary[name] = {"type": "boolean" if column.dtype == bool else "number"}
            columns[name] = column.to_numpy(float)
    parts = np.split(np.argsort(frame.iloc[:, 0].to_numpy()), (len(frame) * np.array([0.03, 0.15, 0.4])).astype(int))
    method = BoostedTrees(outcome="y", predictors=list(frame), **settings)
    result = fit(method, [{name: values[part] for name, values in columns.items()} for part in parts], dictionary)
    rows = [[part[one] for one in split_rows(columns["y"][part], method.test_share)] for part in parts]
    return result, *map(np.concatenate, zip(*rows, strict=True))


def load(result):
    return xgboost.Booster({"nthread": 1}, model_file=bytearray(result.model_json.encode()))


def compare(frame, outcomes, new_frame, new_outcomes):
    """Return the AUC or R² of the defaults, of XGBoost with equal settings, and of XGBoost's defaults."""
    result, rows, _ = train(frame, outcomes)
    model, is_binary = load(result), outcomes.dtype == bool
    common = {"objective": "binary:logistic" if is_binary else "reg:squarederror", "nthread": 1}
    pooled = xgboost.DMatrix(frame.iloc[rows], outcomes[rows], enable_categorical=True, nthread=1)
    models = (
        model,
        xgboost.train(common | json.loads(model.attr("parameters")), pooled, model.num_boosted_rounds()),
        xgboost.train(common, pooled, 100),
    )
    score = metrics.roc_auc_score if is_binary else metrics.r2_score
    return np.array([score(new_outcomes, one.inplace_predict(new_frame)) for one in models])


def cross_validate(frame, outcomes):
    folds = np.random.default_rng(0).permutation(len(frame)) % 5
    masks = [folds == fold for fold in range(5)]
    return np.mean([compare(frame[~new], outcomes[~new], frame[new], outcomes[new]) for new in masks], axis=0)


@pytest.mark.parametrize(("size", "intercept"), [(600, -1.5), (6000, -1.5), (40_000, -6.5)])
def test_auc_matches_xgboost_on_patients_with_interactions(size, intercept):
    (frame, scores), (new_frame, new_scores) = draw_patients(size, 0, intercept), draw_patients(50_000, 1, intercept)
    ours, equal, default = compare(frame, scores > 0, new_frame, new_scores > 0)
    assert ours > max(equal, default) - 0.01


@pytest.mark.parametrize("name", ["breast_cancer", "diabetes"])
def test_auc_matches_xgboost_on_public_data(name):
    frame, target = getattr(datasets, f"load_{name}")(return_X_y=True, as_frame=True)
    ours, equal, default = cross_validate(frame, (target > target.mean()).to_numpy())
    assert ours == pytest.approx(equal, abs=0.01)
    assert ours > default - 0.01


def test_a_numeric_outcome_matches_xgboost():
    (frame, scores), (new_frame, new_scores) = draw_patients(6000, 0), draw_patients(20_000, 1)
    ours, equal, default = compare(frame, 3400 + 500 * scores, new_frame, 3400 + 500 * new_scores)
    assert ours > max(equal, default) - 0.01


@pytest.mark.parametrize("wards", [("medical", "surgical", "icu", "cardiac"), ("Herz", "Hämatologie", '"ICU"', "内科")])
def test_xgboost_predicts_the_reported_risks_from_a_file(wards):
    frame, scores = draw_patients(3000, 0, wards=wards)
    frame = frame.rename(columns={"age": 'Alter "ä" [y]'})
    result, _, test = train(frame, scores > 0, num_trees=20, max_depth=5)
    file = io.StringIO(frame.iloc[test, ::-1].to_csv())

    model = load(result)
    categories = json.loads(model.attr("categories"))
    table = pd.read_csv(file, dtype=dict.fromkeys(categories, str))
    for name, levels in categories.items():
        table[name] = table[name].astype("category").cat.set_categories(levels)
    risks = model.inplace_predict(table[model.feature_names])

    statistics = dict(result.table().rows)
    assert metrics.brier_score_loss(scores[test] > 0, risks) == pytest.approx(statistics["Brier score"], abs=1e-7)
    assert metrics.roc_auc_score(scores[test] > 0, risks) == pytest.approx(statistics["AUC"], abs=2e-3)
    gains = model.get_score(importance_type="total_gain")
    for name, share, _ in result.table("importance").rows:
        assert gains.get(name, 0) / sum(gains.values()) == pytest.approx(share, abs=1e-5)


@pytest.mark.parametrize("unit", [1e-9, 1, 1e12])
def test_xgboost_predicts_the_reported_numbers(unit):
    frame, scores = draw_patients(3000, 0)
    frame["counter"] = 2.0**24 + np.round(scores)  # neighbouring float32 numbers, with values between them
    frame["huge"] = np.where(scores > 1, np.nan, np.where(frame.smoker, -3e38, 3e38))
    outcomes = unit * (20 + scores)
    result, _, test = train(frame, outcomes, num_trees=30)
    predicted, statistics = load(result).inplace_predict(frame.iloc[test]), dict(result.table().rows)
    error = np.abs(outcomes[test] - predicted).mean()
    assert error / statistics["Mean absolute error"] == pytest.approx(1, rel=1e-5)
    assert metrics.r2_score(outcomes[test], predicted.astype(float)) == pytest.approx(statistics["R²"], abs=1e-6)
    error = metrics.root_mean_squared_error(outcomes[test], predicted.astype(float))
    assert error / statistics["Root mean squared error"] == pytest.approx(1, rel=1e-5)


def test_xgboost_recodes_categories_in_another_order():
    if tuple(map(int, xgboost.__version__.split(".")[:2])) < (3, 1):
        pytest.skip("XGBoost recodes categories from version 3.1")
    frame, scores = draw_patients(1000, 0)
    model = load(train(frame, scores > 0, num_trees=10)[0])
    sorted_frame = frame.astype({"ward": object, "code": object}).astype({"ward": "category", "code": "category"})
    np.testing.assert_array_equal(model.inplace_predict(sorted_frame), model.inplace_predict(frame))
