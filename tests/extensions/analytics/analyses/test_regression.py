"""The regression methods against closed forms, and their diagnoses, suppression and input checks."""

import math

import numpy as np
import pytest
from analyses import fit, make_context
from foedus.errors import AnalysisFailed
from foedus.extensions.analytics.analyses.encoding import count_counters, encode_sums
from foedus.extensions.analytics.analyses.method import Records, Request
from foedus.extensions.analytics.analyses.methods.cox import Cox
from foedus.extensions.analytics.analyses.methods.linear import Linear
from foedus.extensions.analytics.analyses.methods.logistic import Logistic
from foedus.extensions.analytics.analyses.methods.poisson import Poisson
from foedus.extensions.analytics.analyses.regression import newton
from foedus.extensions.analytics.query import Query
from pydantic import ValidationError

METHODS = ("linear", "logistic", "poisson", "cox")
DICTIONARY = {
    "stage": {"type": "category", "categories": ["I", "II", "III", "IV"]},
    "status": {"type": "category", "categories": ["alive", "dead"]},
    "smokes": {"type": "boolean"},
}
SIZE = 400


def make(name, *predictors, **settings):
    if name == "cox":
        return Cox(event="y", time="t", predictors=predictors, **settings)
    if name == "poisson":
        return Poisson(outcome="y", exposure="t", predictors=predictors, **settings)
    return {"linear": Linear, "logistic": Logistic}[name](outcome="y", predictors=predictors, **settings)


def draw(**changes):
    rng = np.random.default_rng(0)
    columns = {"age": rng.normal(60, 10, SIZE), "stage": rng.integers(0, 3, SIZE), "smokes": rng.integers(0, 2, SIZE)}
    columns |= {"y": rng.random(SIZE) < 0.3 + 0.2 * columns["smokes"], "t": rng.exponential(5, SIZE)}
    return {name: np.array(values, float) for name, values in (columns | changes).items()}


def split(columns):
    """Return an empty site and three unequal ones."""
    parts = np.split(np.arange(len(columns["y"])), [0, 30, 130])
    return [{name: values[rows] for name, values in columns.items()} for rows in parts]


def run(method, columns, **settings):
    return fit(method, split(columns), DICTIONARY, **settings)


def read(result, table="coefficients", key="coefficient"):
    return {row[0]: cell for row, cell in zip(result.table(table).rows, result.table(table).column(key), strict=True)}


def test_linear_regression_equals_least_squares():
    data = draw()
    result = run(make("linear", "age", "stage", "age:stage"), data)
    levels = [data["stage"] == 1, data["stage"] == 2]
    matrix = np.column_stack([np.ones(SIZE), data["age"], *levels, *(data["age"] * level for level in levels)])
    expected, [squares], *_ = np.linalg.lstsq(matrix, data["y"], rcond=None)
    errors = np.sqrt(np.diag(np.linalg.inv(matrix.T @ matrix)) * squares / (SIZE - 6))
    assert list(read(result)) == [
        "(intercept)",
        "age",
        "stage: II",
        "stage: III",
        "age × stage: II",
        "age × stage: III",
    ]
    assert result.table().column("coefficient") == pytest.approx(expected, rel=1e-9)
    assert result.table().column("standard_error") == pytest.approx(errors, rel=1e-9)
    references, interaction, omitted, confounding = result.table().notes
    assert references == "Reference levels: stage = I."
    assert omitted == "Omitted because no complete record has them: stage: IV."
    assert "main effect holds where the other factor is 0" in interaction
    assert "sites can confound" in confounding


@pytest.mark.parametrize("cells", [(120, 60, 90, 130), (1, 2000, 300, 1), (4, 20_000, 3, 300)])
def test_an_odds_ratio_equals_the_cross_product_even_if_it_is_extreme(cells):
    data = {"smokes": np.repeat([0.0, 0, 1, 1], cells), "y": np.repeat([1.0, 0, 1, 0], cells)}
    [(term, ratio, low, high, _)] = run(make("logistic", "smokes"), data).table("odds_ratios").rows
    expected = cells[1] * cells[2] / (cells[0] * cells[3])
    factor = math.exp(1.959963985 * math.sqrt(sum(1 / cell for cell in cells)))
    assert term == "smokes"
    assert (ratio, low, high) == pytest.approx((expected, expected / factor, expected * factor), rel=1e-6)


@pytest.mark.parametrize("effect", [2, 1e4])
def test_a_rate_ratio_equals_the_ratio_of_rates(effect):
    data = draw(smokes=np.arange(SIZE) % 50 == 0)
    data["y"] = np.random.default_rng(1).poisson(data["t"] * effect ** data["smokes"]).astype(float)
    data["y"][7] = data["t"][7] = 0
    result = run(make("poisson", "smokes"), data)
    rates = [data["y"][data["smokes"] == level].sum() / data["t"][data["smokes"] == level].sum() for level in (0, 1)]
    assert result.table().column("rate_ratio") == pytest.approx([rates[1] / rates[0]], rel=1e-7)
    assert result.num_records == SIZE - 1
    assert not result.warnings


def test_overdispersed_counts_get_a_warning():
    data = draw(y=np.random.default_rng(1).negative_binomial(1, 0.2, SIZE), t=np.ones(SIZE))
    assert "overdispersed" in run(make("poisson", "age"), data).warnings[0]


def test_deaths_per_person_time_are_not_called_overdispersed():
    rng = np.random.default_rng(1)
    deaths, censoring = rng.exponential(20, SIZE), rng.uniform(0, 60, SIZE)
    result = run(make("poisson", "age"), draw(y=deaths < censoring, t=np.minimum(deaths, censoring)))
    assert read(result, "fit", "value")["Dispersion (Pearson χ² / df)"] > 2
    assert not result.warnings


def test_risk_ratios_get_a_warning_about_their_intervals():
    [warning] = run(Poisson(outcome="y", predictors=["smokes"]), draw()).warnings
    assert "risk ratios" in warning


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize("rows", [[200], [50, 200, 201, 202]])
def test_a_code_among_measurements_gets_a_warning(name, rows):
    data = draw(smokes=np.arange(SIZE) % 100 == 0)
    data["y"][[0, 100]] = 0, 1
    method = make(name, "age", "smokes")
    assert "extreme" not in " ".join(run(method, data).warnings)
    data["age"][rows] = 999
    assert "extreme values of age account" in run(method, data).warnings[0]


def test_a_level_with_one_event_gets_a_warning():
    data = draw()
    data["stage"][:9], data["y"][:9] = 3, np.arange(9) == 0
    [warning] = run(make("logistic", "stage"), data).warnings
    assert "at a level of stage: IV," in warning


def test_a_small_site_without_a_predictor_gets_a_warning():
    data = draw()
    data["age"][:30] = np.nan
    [warning] = run(make("linear", "age"), data).warnings
    assert warning == "The model leaves out 1 of the sites, where no record is complete (most often missing: age)."


def test_a_ratio_that_rounds_to_one_gets_a_note():
    result = run(make("logistic", "age", "smokes"), draw(age=draw()["age"] * 365))
    assert result.table().notes[-1].startswith("The ratio per unit of age rounds to 1.")


@pytest.mark.parametrize("name", METHODS[1:])
def test_an_unfinished_fit_gives_no_estimate(name, monkeypatch):
    monkeypatch.setattr(newton, "MAX_EVALUATIONS", 2)
    with pytest.raises(AnalysisFailed, match="did not converge within 2 iterations"):
        run(make(name, "age", "smokes"), draw())


def sum_risk_sets(sites, coefficients):
    """Return Efron's score and information by their definition, for two terms and their products with time's rank."""
    score, information = np.zeros(4), np.zeros((4, 4))
    for site in sites:
        terms, times = np.column_stack([site["age"], site["smokes"]]), site["t"][site["y"] == 1]
        for time in np.unique(times):
            matrix = np.hstack([terms, terms * (np.mean(times < time) + np.mean(times == time) / 2 - 0.5)])
            tied = (site["t"] == time) & (site["y"] == 1)
            score += matrix[tied].sum(axis=0)
            for removed in np.arange(tied.sum()) / tied.sum():
                weights = np.exp(terms @ coefficients) * ((site["t"] >= time) - removed * tied)
                score -= np.average(matrix, axis=0, weights=weights)
                information += np.cov(matrix.T, aweights=weights, ddof=0)
    return score, information


def test_cox_regression_solves_efrons_equations_with_heavy_ties():
    data = draw()
    data["t"] = np.floor(data["t"] / 2)
    data["y"][:30] = 0
    result = run(make("cox", "age", "smokes"), data)
    score, information = sum_risk_sets(split(data), list(read(result).values()))
    errors = np.sqrt(np.diag(np.linalg.inv(information[:2, :2])))
    assert score[:2] * errors == pytest.approx([0, 0], abs=1e-6)
    assert result.table("coefficients").column("standard_error") == pytest.approx(errors, rel=1e-9)
    subsets = ([0, 1, 2], [0, 1, 3], [0, 1, 2, 3])
    tests = [score[rows] @ np.linalg.solve(information[np.ix_(rows, rows)], score[rows]) for rows in subsets]
    assert result.table("proportional_hazards").column("statistic") == pytest.approx(tests, rel=1e-5)
    assert not result.warnings


def test_crossing_hazards_get_a_warning():
    data = draw()
    data["t"] = (data["t"] / 5) ** np.where(data["smokes"], 3, 0.5)
    [warning] = run(make("cox", "age", "smokes"), data).warnings
    assert "not be proportional" in warning
    assert "mainly for smokes." in warning


@pytest.mark.parametrize("name", METHODS)
@pytest.mark.parametrize(("unit", "origin"), [(1e-8, 0), (1e8, 0), (0.1, 2014), (1e5, 1.7e9)])
def test_units_do_not_change_the_fit(name, unit, origin):
    data, method = draw(), make(name, "age", "smokes")
    expected, found = run(method, data), run(method, data | {"age": data["age"] * unit + origin})
    assert read(found)["age"] * unit == pytest.approx(read(expected)["age"], rel=1e-7)
    assert read(found, key="p_value")["age"] == pytest.approx(read(expected, key="p_value")["age"], rel=1e-7)


def test_reference_levels_of_predictors_and_outcomes_can_be_chosen():
    data = draw()
    data["status"] = data["y"]
    usual = run(Logistic(outcome="status", predictors=["stage"]), data)
    chosen = run(Logistic(outcome="status", predictors=["stage"], reference={"stage": "III", "status": "dead"}), data)
    assert read(chosen)["stage: I"] == pytest.approx(read(usual)["stage: III"])
    assert usual.title == "Logistic regression of status = dead on stage"
    assert chosen.table().notes[:2] == ("The event is status = alive.", "Reference levels: stage = III.")


def test_incomplete_records_are_excluded_with_a_warning():
    data = draw()
    data["age"][:130] = np.nan
    result = run(make("logistic", "age", "smokes"), data)
    complete = run(make("logistic", "age", "smokes"), {name: values[130:] for name, values in data.items()})
    assert read(result) == pytest.approx(read(complete))
    assert (result.num_records, read(result, "fit", "value")["Records excluded"]) == (270, 130)
    assert result.warnings[-1].startswith("32% of the records were excluded (most often missing: age)")
    assert [figure.kind for figure in result.figures] == ["forest", "roc", "calibration"]


def test_few_events_per_term_get_a_warning():
    [warning] = run(make("logistic", "age", "smokes"), draw(y=np.arange(SIZE) >= 15)).warnings
    assert "only 15 records without the event for 2 terms" in warning


@pytest.mark.parametrize(
    ("predictors", "change", "withheld"),
    [
        (["stage"], lambda d: np.put(d["stage"], [0, 1, 2], 3), {"stage: IV"}),
        (["stage"], lambda d: np.put(d["stage"], np.flatnonzero(d["stage"] == 0)[3:], 1), {"stage: I"}),
        (
            ["age", "smokes"],
            lambda d: np.put(d["smokes"], np.flatnonzero(d["smokes"] == 0)[3:], 1),
            {"(intercept)", "smokes"},
        ),
        (
            ["stage", "smokes", "stage:smokes"],
            lambda d: np.put(d["smokes"], np.flatnonzero((d["smokes"] == 0) & (d["stage"] == 1))[3:], 1),
            {"stage: II", "stage: II × smokes"},
        ),
        (
            ["stage", "smokes", "stage:smokes"],
            lambda d: np.put(d["smokes"], np.flatnonzero((d["smokes"] == 0) & (d["stage"] == 0))[3:], 1),
            {"(intercept)", "stage: II", "stage: III", "smokes", "stage: II × smokes", "stage: III × smokes"},
        ),
    ],
)
def test_estimates_from_very_few_records_are_withheld(predictors, change, withheld):
    data = draw()
    change(data)
    data["y"][-2:] = np.nan
    result = run(make("linear", *predictors), data)
    assert {term for term, *cells in result.table().rows if set(cells) == {None}} == withheld
    assert {term for term, *cells in result.table("slopes").rows if set(cells) == {None}} == withheld - {"(intercept)"}
    assert read(result, "fit", "value")["Records excluded"] is None
    assert None not in read(run(make("linear", *predictors), data, withhold_below=3)).values()


def separate_by_age(data):
    return {"y": data["age"] > 60}


def separate_but_for_ties(data):
    return {"age": np.round(data["age"], -1), "y": np.where(abs(data["age"] - 60) < 5, data["y"], data["age"] > 60)}


FAILURES = [
    ("logistic", separate_by_age, "^separation.* by age,"),
    ("logistic", separate_but_for_ties, "^separation.* by age,"),
    ("logistic", lambda d: {"y": d["y"] * (d["stage"] == 2)}, "^separation.* for stage: I,"),
    ("logistic", lambda d: {"y": np.maximum(d["y"], d["smokes"])}, "^separation.* for smokes,"),
    ("poisson", lambda d: {"y": d["y"] * d["smokes"]}, "^separation.* for smokes,"),
    ("poisson", lambda d: {"age": np.where(d["y"], 0, d["age"])}, "^separation.* by age,"),
    ("cox", lambda d: {"t": d["t"] + 100 * d["smokes"]}, "^monotone likelihood.* by smokes,"),
    ("cox", lambda d: {"t": d["age"]}, "^monotone likelihood.* by age,"),
    ("cox", lambda d: {"age": np.repeat([1.1, 7.3, 2.9], [30, 100, 270])}, "constant within each site.*: age$"),
    ("cox", lambda d: {"t": d["t"] - 1}, "time t has negative values"),
    ("cox", lambda d: {"y": d["y"] + 1}, "other than 0 and 1"),
    ("logistic", lambda d: {"y": np.append(d["y"][1:], 9)}, r"other than 0 and 1 \(records affected: fewer than 5\)"),
    ("poisson", lambda d: {"y": d["y"] / 2}, "not whole numbers"),
    ("poisson", lambda d: {"y": -d["y"]}, "negative"),
    ("poisson", lambda d: {"t": d["t"] * d["smokes"]}, "0 in a record with events"),
    ("logistic", lambda d: {"y": np.ones(SIZE)}, "varies too little"),
    ("cox", lambda d: {"y": np.arange(SIZE) < 4}, "varies too little"),
    ("linear", lambda d: {"y": np.full(SIZE, 36.6)}, "same in all complete records"),
    ("linear", lambda d: {"y": 0.3 * d["age"] + 1}, "determine y exactly"),
    ("linear", lambda d: {"stage": np.ones(SIZE)}, "stage has the same category"),
    ("linear", lambda d: {"y": np.where(np.arange(SIZE) < 5, d["y"], np.nan), "stage": np.arange(SIZE) % 3}, "too few"),
    *((name, lambda d: {"age": np.full(SIZE, 0.1)}, "constant.*: age$") for name in METHODS),
    *((name, lambda d: {"age": 2.2 * d["stage"] + 7}, "collinear.*: age, stage: II, stage: III$") for name in METHODS),
    *((name, lambda d: {"age": d["age"] * 1e300}, "overflow") for name in METHODS),
    *((name, lambda d: {"age": np.full(SIZE, np.nan)}, "most often missing: age") for name in METHODS),
]


@pytest.mark.parametrize(("name", "change", "message"), FAILURES)
def test_data_without_a_valid_estimate_get_a_diagnosis(name, change, message):
    with pytest.raises(AnalysisFailed, match=f"(?m){message}") as caught:
        run(make(name, "age", "stage", "smokes"), draw(**change(draw())))
    assert caught.value.hint


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"predictors": ["age", "age"]}, "named twice"),
        ({"predictors": ["y"]}, "part of the outcome"),
        ({"predictors": ["age", "age:stage"]}, "add 'stage'"),
        ({"predictors": ["stage", "stage:stage"]}, "only a number"),
        ({"predictors": ["age", "age:age:age"]}, "two columns"),
        ({"predictors": ["stage", *map(str, range(197))]}, "201 terms"),
        ({"outcome": "stage"}, "two levels"),
        ({"reference": {"age": "60"}}, "not a column of the model with categories"),
        ({"predictors": ["stage"], "reference": {"stage": "V"}}, "one of I, II, III, IV"),
        ({"method": "poisson", "exposure": "y"}, "two roles"),
        ({"method": "poisson", "exposure": "stage"}, "number"),
    ],
)
def test_a_model_that_does_not_suit_its_columns_is_refused(settings, message):
    analysis = {"method": "logistic", "outcome": "y", "predictors": ["age"]} | settings
    with pytest.raises(ValidationError, match=message):
        Query.model_validate({"name": "model", "analysis": analysis, "dictionary": DICTIONARY})


INPUTS = {"terms": [0, 1], "centres": [0, 0], "scales": [1, 1], "coefficients": [0, 0, 0], "outcome": []}


@pytest.mark.parametrize(
    ("stage", "change"),
    [
        ("totals", {}),
        ("records", {}),
        ("newton", {"terms": [0, 0]}),
        ("newton", {"terms": [0, 2]}),
        ("newton", {"terms": [0, -1]}),
        ("newton", {"terms": [0, 0.5]}),
        ("newton", {"centres": [0]}),
        ("newton", {"scales": [1, 0]}),
        ("newton", {"coefficients": [0, 0]}),
        ("diagnostics", {"outcome": [1]}),
        ("newton", {"weights": [1]}),
    ],
)
def test_a_malformed_regression_request_is_refused(stage, change):
    method = make("logistic", "age", "smokes")
    assert method.count_values(Request(stage="newton", inputs=INPUTS), make_context(method)) == (0, 10)
    with pytest.raises(ValueError, match="request"):
        method.count_values(Request(stage=stage, inputs=INPUTS | change), make_context(method))


@pytest.mark.parametrize("name", METHODS)
def test_a_site_answers_extreme_requests_on_any_data(name):
    method = make(name, "age", "smokes")
    context, data = make_context(method), draw()
    data["y"][:4], data["t"][4:8], data["age"][8:10] = (1e308, -1, np.inf, 0.5), (0, -1, 1e308, np.nan), 1e308
    inputs = INPUTS | {"coefficients": [1e308, -1e308, 1e308][: 2 if name == "cox" else 3], "scales": [1e-300, 1]}
    last = Request(stage="newton", inputs=inputs | {"outcome": [0, 0]}) if name == "linear" else None
    stages = [last] if last else [Request(stage=stage, inputs=inputs) for stage in ("newton", "diagnostics")]
    for request in (Request(stage="totals"), *stages):
        for site in split(data):
            counters = encode_sums(method.compute_sums(request, Records(site), context))
            assert len(counters) == count_counters(*method.count_values(request, context))


def test_exposure_has_the_levels_of_each_binary_term_by_outcome():
    method, data = make("logistic", "age", "smokes", "stage"), draw()
    data["age"][0] = np.nan
    found = method.measure_exposure(Request(stage="totals"), Records(data), make_context(method, DICTIONARY))
    assert (found.num_records, found.num_parameters) == (SIZE - 1, 6)
    for column, level in (("smokes", 0), ("smokes", 1), ("stage", 0), ("stage", 1), ("stage", 2)):
        for outcome in (0, 1):
            assert np.sum((data[column][1:] == level) & (data["y"][1:] == outcome)) in found.cells
    assert found.cells[found.cells > 0].min() > 30


def test_the_first_sum_hides_the_outcome_at_single_measurements():
    method, data = make("logistic", "age"), draw()
    data["age"][:2], data["y"][:3] = (0, 1), (1, 1, 0)
    swapped = data | {"y": np.concatenate([[0, 1, 1], data["y"][3:]])}
    sums = [method.compute_sums(Request(stage="totals"), Records(one), make_context(method)) for one in (data, swapped)]
    assert sums[0].counts.tolist() == sums[1].counts.tolist()
