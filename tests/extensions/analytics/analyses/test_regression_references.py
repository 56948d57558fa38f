"""The regression methods against statsmodels and lifelines, and separation against linear programming."""

import tracemalloc

import numpy as np
import pytest
from analyses import fit
from foedus.errors import AnalysisFailed
from foedus.extensions.analytics.analyses.methods.cox import Cox
from foedus.extensions.analytics.analyses.methods.linear import Linear
from foedus.extensions.analytics.analyses.methods.logistic import Logistic
from foedus.extensions.analytics.analyses.methods.poisson import Poisson

pytestmark = pytest.mark.slow

DICTIONARY = {"stage": {"type": "category", "categories": ["I", "II", "III", "IV"]}, "smokes": {"type": "boolean"}}
PREDICTORS = ("age", "platelets", "income", "year", "smokes", "stage", "age:smokes")
TERMS = ["age", "platelets", "income", "year", "smokes", "stage: II", "stage: III", "age × smokes"]


def draw(seed, size=1500):
    """Return five unequal sites, of which one lacks a category, one has no events and one no complete record."""
    import pandas as pd

    rng = np.random.default_rng(seed)
    data = pd.DataFrame({"site": rng.choice(5, size, p=[0.55, 0.25, 0.15, 0.03, 0.02])})
    data["age"], data["platelets"] = rng.normal(55 + 4 * data.site, 12), rng.lognormal(12, 0.4, size)
    data["income"] = rng.lognormal(10.5, 0.8, size)
    data["year"], data["smokes"] = rng.integers(2012, 2024, size), rng.integers(0, 2, size)
    data["stage"] = rng.integers(0, np.where(data.site == 1, 2, 3))
    risk = np.exp(0.03 * (data.age - 60) + 0.6 * data.smokes + 0.4 * data.stage - 0.05 * (data.year - 2018) - 1)
    times, censoring = rng.exponential(1 / risk), rng.exponential(2, size)
    data["event"] = ((times < censoring) & (data.site != 3)).astype(int)
    data["time"] = np.ceil(np.minimum(times, censoring) * [365, 2][seed % 2])
    data["visits"], data["cost"] = rng.poisson(risk * data.time), 1e5 * np.log(risk) + rng.normal(1e6, 1e5, size)
    data.loc[(rng.random(size) < 0.05) | (data.site == 4), "platelets"] = np.nan
    pooled = data.dropna().copy()
    pooled["stage: II"], pooled["stage: III"] = (pooled.stage == 1) * 1.0, (pooled.stage == 2) * 1.0
    pooled["age × smokes"] = pooled.age * pooled.smokes
    return [site for _, site in data.groupby("site")], pooled


def assert_equal(result, expected, statistics, tolerance):
    for key, values in expected.items():
        assert result.table("coefficients").column(key) == pytest.approx(list(values), rel=tolerance, abs=1e-30), key
    found = dict(result.table("fit").rows)
    assert {key: found[key] for key in statistics} == pytest.approx(statistics, rel=tolerance)


@pytest.mark.parametrize(("seed", "size"), [(0, 1500), (1, 1500), (2, 1500), (3, 1_000_000)])
@pytest.mark.parametrize("name", ["linear", "logistic", "poisson"])
def test_regression_equals_statsmodels(name, seed, size):
    import statsmodels.api as sm

    sites, pooled = draw(seed, size)
    matrix = sm.add_constant(pooled[TERMS])
    if name == "linear":
        method, model = Linear(outcome="cost", predictors=PREDICTORS), sm.OLS(pooled.cost, matrix).fit(method="qr")
        statistics = {"R²": model.rsquared, "Adjusted R²": model.rsquared_adj, "F": model.fvalue}
    elif name == "logistic":
        method, model = Logistic(outcome="event", predictors=PREDICTORS), sm.Logit(pooled.event, matrix).fit(disp=0)
        statistics = {"McFadden's R²": model.prsquared, "Likelihood ratio χ²": model.llr, "Events": pooled.event.sum()}
    else:
        method = Poisson(outcome="visits", exposure="time", predictors=PREDICTORS)
        model = sm.GLM(pooled.visits, matrix, sm.families.Poisson(), exposure=pooled.time).fit(tol=1e-10)
        statistics = {"Deviance": model.deviance, "Dispersion (Pearson χ² / df)": model.pearson_chi2 / model.df_resid}
    result, interval = fit(method, sites, DICTIONARY), model.conf_int()
    assert result.table("coefficients").column("term") == ["(intercept)", *TERMS]
    expected = {"coefficient": model.params, "standard_error": model.bse, "low": interval[0], "high": interval[1]}
    statistics |= {"Records": len(pooled), "Log-likelihood": model.llf, "AIC": model.aic}
    assert_equal(result, expected, statistics, 1e-6)
    assert result.table("coefficients").column("p_value") == pytest.approx(list(model.pvalues), abs=1e-6)


@pytest.mark.parametrize(("seed", "size"), [(0, 1500), (1, 1500), (2, 1500), (3, 1_000_000)])
@pytest.mark.filterwarnings("ignore:Starting with pandas version 4.0")  # raised within lifelines
def test_cox_regression_equals_lifelines(seed, size):
    from lifelines import CoxPHFitter

    sites, pooled = draw(seed, size)
    options = {"precision": 1e-12, "r_precision": 1e-18}
    model = CoxPHFitter().fit(
        pooled[[*TERMS, "time", "event", "site"]], "time", "event", strata="site", fit_options=options
    )
    result = fit(Cox(time="time", event="event", predictors=PREDICTORS), sites, DICTIONARY)
    statistics = {"Log-likelihood": model.log_likelihood_, "AIC": model.AIC_partial_}
    statistics["Likelihood ratio χ²"] = model.log_likelihood_ratio_test().test_statistic
    assert_equal(result, {"coefficient": model.params_, "standard_error": model.standard_errors_}, statistics, 1e-5)
    ratios = model.summary[["exp(coef)", "exp(coef) lower 95%", "exp(coef) upper 95%", "p"]].to_numpy()
    assert np.array([row[1:] for row in result.table().rows]) == pytest.approx(ratios, rel=1e-5)


@pytest.mark.parametrize("name", ["logistic", "poisson", "cox"])
def test_separation_is_reported_exactly_if_a_direction_of_recession_exists(name):
    from scipy.optimize import linprog

    verdicts = []
    for seed in range(100):
        rng, size = np.random.default_rng(seed), 24
        matrix = np.column_stack([rng.normal(size=size), rng.integers(0, 3, size), rng.permutation(size) < 5])
        scores, times = (matrix - matrix.mean(axis=0)) @ rng.normal(0, 2, 3), rng.exponential(size=size)
        events = scores + rng.logistic(size=size) > 0
        full = np.column_stack([np.ones(size), matrix])
        # The likelihood never falls along a direction whose product with every row of `gains` is at least 0.
        if name == "logistic":
            method, gains = Logistic(outcome="y", predictors=list("abc")), full * (2 * events - 1)[:, None]
        elif name == "poisson":
            method, gains = Poisson(outcome="y", predictors=list("abc")), np.vstack([-full, full[events]])
        else:
            method, times = Cox(event="y", time="t", predictors=list("abc")), np.round(times / np.exp(scores), 2)
            gains = np.vstack([matrix[row] - matrix[times >= times[row]] for row in np.flatnonzero(events)])
        is_separated = linprog(-gains.sum(axis=0), A_ub=-gains, b_ub=np.zeros(len(gains)), bounds=(-1, 1)).fun < -1e-6
        site = dict(zip("abc", matrix.T, strict=True)) | {"y": events, "t": times}
        if is_separated:
            with pytest.raises(AnalysisFailed, match=r"^(separation|monotone likelihood)"):
                fit(method, [site], withhold_below=0)
        else:
            assert None not in fit(method, [site], withhold_below=0).table("coefficients").column("coefficient")
        verdicts.append(is_separated)
    assert 10 < sum(verdicts) < 90


def test_the_test_of_proportional_hazards_keeps_its_level():
    rng, p_values = np.random.default_rng(0), []
    for _ in range(400):
        sites = []
        for size, baseline in ((40, 0.3), (100, 1), (200, 2)):
            age, smokes = rng.normal(60, 10, size), rng.integers(0, 2, size)
            times = rng.exponential(np.exp(-0.04 * (age - 60) - 0.7 * smokes) / baseline)
            censoring = rng.exponential(1, size)
            sites.append({"age": age, "smokes": smokes, "t": np.minimum(times, censoring), "y": times < censoring})
        result = fit(Cox(event="y", time="t", predictors=["age", "smokes"]), sites)
        p_values.append(result.table("proportional_hazards").column("p_value")[-1])
    assert 0.025 < np.mean(np.array(p_values) < 0.05) < 0.08


def test_cox_regression_needs_no_matrix_per_record():
    rng, size, names = np.random.default_rng(0), 100_000, [f"x{index}" for index in range(30)]
    site = {name: rng.normal(size=size) for name in names} | {"t": rng.exponential(size=size), "y": np.ones(size)}
    tracemalloc.start()
    try:
        assert fit(Cox(event="y", time="t", predictors=names), [site]).num_records == size
        assert tracemalloc.get_traced_memory()[1] < 5 * size * len(names) * 8
    finally:
        tracemalloc.stop()
