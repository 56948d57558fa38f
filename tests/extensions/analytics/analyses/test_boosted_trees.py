"""Boosted trees over unequal sites: requests, the cache, binning and warnings. The quick tests need no XGBoost."""

import json

import numpy as np
import pytest
from analyses import fit, make_context
from foedus.errors import AnalysisFailed, SiteVeto
from foedus.extensions.analytics.analyses.boosting.binning import NUM_OWN_BINS, group_categories
from foedus.extensions.analytics.analyses.boosting.ensemble import MAX_LEAF, MAX_SPLIT_CODE, encode_split
from foedus.extensions.analytics.analyses.boosting.outcome import split_rows
from foedus.extensions.analytics.analyses.boosting.quantiles import count_parts, from_keys, read_intervals, search_edges
from foedus.extensions.analytics.analyses.method import Records, Request, Sums
from foedus.extensions.analytics.analyses.methods.boosted_trees import BoostedTrees
from foedus.extensions.analytics.query import Query, Step
from foedus.extensions.analytics.shape import MAX_COUNTERS
from foedus.privacy.queries.policy import ExposureLimits
from foedus.protos.bounds import MAX_QUERY_BYTES

DICTIONARY = {
    "smoker": {"type": "boolean"},
    "ward": {"type": "category", "categories": list("abcde")},
    "code": {"type": "category", "categories": [f"c{index}" for index in range(50)]},
}
PREDICTORS = ("age", "crp", "smoker", "ward", "code")


def make_method(**settings):
    return BoostedTrees(**{"outcome": "y", "predictors": PREDICTORS, "num_trees": 3, "learning_rate": 0.5} | settings)


def draw(size=900, seed=0):
    rng = np.random.default_rng(seed)
    table = {"age": rng.normal(60, 12, size), "crp": rng.lognormal(1, 2, size)}
    table |= {name: rng.integers(0, high, size) * 1.0 for name, high in (("smoker", 2), ("ward", 5), ("code", 50))}
    table["y"] = 1.0 * (rng.logistic(size=size) < (table["age"] - 60) / 6 + 2 * (table["ward"] == 2) - 1)
    for name in PREDICTORS:
        table[name][rng.random(size) < 0.1] = np.nan
    return table


def split(table):
    parts = np.split(np.arange(len(table["y"])), [0, 3, len(table["y"]) // 5])
    return [{name: values[part] for name, values in table.items()} for part in parts]


def record_requests(method, table):
    context, records, requests = make_context(method, DICTIONARY), Records(table), []
    steps, sums = method.fit(context), None
    while not requests or requests[-1].stage != "evaluation":
        requests.append(steps.send(sums))
        sums = method.compute_sums(requests[-1], records, context)
    return requests


def change(request, **inputs):
    return Request(stage=request.stage, inputs=request.inputs | inputs)


@pytest.fixture(scope="module")
def requests():
    return record_requests(make_method(), draw())


def test_the_model_finds_the_predictors_that_matter():
    result = fit(make_method(), split(draw(2000)), DICTIONARY)
    assert result.table("importance").column("predictor")[:2] == ["age", "ward"]
    statistics = dict(result.table().rows)
    assert statistics["AUC"] > 0.8
    assert statistics["Test records"] == pytest.approx(400, abs=4)
    assert [figure.kind for figure in result.figures] == ["roc", "calibration"]
    assert all("held-out" in one.title for one in (*result.figures, result.table("roc"), result.table("calibration")))
    assert all(figure.annotation.startswith("Held-out") for figure in result.figures)
    assert (result.num_records, result.warnings) == (2000, ())


@pytest.mark.parametrize("factor", [1, 7.5])
def test_the_model_does_not_depend_on_how_sites_share_the_records(factor):
    table, method = draw(), make_method(test_share=0)
    table["y"] *= factor
    pooled = fit(method, [table], DICTIONARY)
    assert fit(method, split(table), DICTIONARY).model_json == pooled.model_json
    assert "training records" in pooled.warnings[0]
    assert all("training records" in one.title for one in (pooled.table(), *pooled.figures))
    assert all(figure.annotation.startswith("Apparent") for figure in pooled.figures)


def test_test_records_have_no_part_in_the_model():
    table, other = draw(), draw(seed=1)
    before = fit(make_method(), [table], DICTIONARY)
    _, test = split_rows(table["y"], 0.2)
    for name, values in table.items():
        values[test] = other[name][test]
    after = fit(make_method(), [table], DICTIONARY)
    assert after.model_json == before.model_json
    assert after.table() != before.table()


def test_the_cache_is_right_for_any_order_of_requests(requests):
    table = draw()
    last = requests[-2]
    variants = [
        change(last, objective=(0, 0.3, 2)),
        change(last, leaves=last.inputs["leaves"][::-1]),
        change(last, splits=last.inputs["splits"][::-1]),
        change(last, growing=last.inputs["growing"][::-1]),
    ]
    calls = [(make_method(), one) for one in (*requests, *record_requests(make_method(), draw(seed=1))[-3:])]
    calls += [(make_method(test_share=0.5), last)]
    order = np.random.default_rng(0).integers(len(calls), size=80)
    calls = [calls[index] for index in order] + [(make_method(), one) for other in variants for one in (last, other)]
    cached, context = Records(table), make_context(make_method(), DICTIONARY)
    for method, request in calls:
        expected = method.compute_sums(request, Records(table), context)
        method.measure_exposure(request, cached, context)
        np.testing.assert_array_equal(method.compute_sums(request, cached, context).counts, expected.counts)


@pytest.mark.parametrize(
    "inputs",
    [
        {"trees": (4,)},
        {"trees": (1,)},
        {"depth": (1e9,)},
        {"depth": ()},
        {"level": (3,)},
        {"nodes": ()},
        {"nodes": (0, 1)},
        {"nodes": (2, 0)},
        {"nodes": (4,)},
        {"nodes": (0.5,)},
        {"growing": (1, 1)},
        {"growing": (1, 1, -1)},
        {"growing": (1, 1, encode_split(5, 1, False))},
        {"leaves": (1e300,) * 16},
        {"objective": (1, 0, 0)},
        {"sizes": (1, 1)},
        {"sizes": (2, 0, 0, 5, 50), "tables": (2, 1, *[0] * 55)},
        {"sizes": (64, 0, 0, 5, 50), "tables": (*range(64), *[0] * 55)},
        {"sizes": (0, 0, 0, 4, 50), "tables": (0,) * 54},
        {"sizes": (0, 0, 0, 5, 50), "tables": (32,) * 55},
    ],
    ids=lambda inputs: "-".join(inputs),
)
def test_malformed_trees_are_refused(requests, inputs):
    method = make_method()
    context = make_context(method, DICTIONARY)
    method.count_values(requests[-2], context)
    with pytest.raises(ValueError, match="request"):
        method.count_values(change(requests[-2], **inputs), context)


def test_malformed_searches_are_refused(requests):
    method, search = make_method(), requests[1]
    for request in (
        change(search, sizes=(65, 0, 0, 0, 0), starts=(0,) * 65),
        change(search, sizes=(1, 0, 1, 0, 0)),
        change(search, bits=(64,)),
        Request(stage="records", inputs=requests[-1].inputs),
    ):
        with pytest.raises(ValueError, match="request"):
            method.count_values(request, make_context(method, DICTIONARY))


def test_a_site_with_a_smallest_cell_size_refuses_trees_from_the_first_sum(requests):
    query = Query(name="q", analyses=[make_method()], dictionary=DICTIONARY)
    for request in requests:
        exposure = make_method().measure_exposure(request, Records(draw()), query.context)
        assert (exposure.num_records, exposure.num_parameters) == (900, 3 * 8)
        ExposureLimits(min_records=5, min_cell_size=1).require(query, 0, exposure)
        with pytest.raises(SiteVeto, match="min_cell_size"):
            ExposureLimits(min_cell_size=2).require(query, 0, exposure)


def find_edges(values):
    search, sums = search_edges({0: 64}, 1, 5), None
    try:
        while True:
            bits, (starts,) = read_intervals(search.send(sums), [64])
            sums = Sums(counts=count_parts(values, starts, bits))
    except StopIteration as finished:
        return from_keys(finished.value[0])


@pytest.mark.parametrize(("centre", "scale", "skew"), [(0, 1e-20, 5), (-3e12, 1e12, 1), (7.4, 0.01, 0.1), (0, -1, 3)])
def test_edges_are_near_the_quantiles_at_any_magnitude(centre, scale, skew):
    values = centre + scale * np.random.default_rng(0).lognormal(0, skew, 20_000)
    edges = find_edges(values)
    np.testing.assert_allclose([np.mean(values < edge) for edge in edges], np.arange(1, 64) / 64, atol=0.005)


def test_a_frequent_value_takes_one_bin_and_rare_codes_keep_theirs():
    values = np.append(np.zeros(18_000), np.random.default_rng(0).lognormal(size=2000))
    assert len(find_edges(values)) >= 60
    codes = np.repeat([-1.0, -0.0, 0.0, 1.0, 2.0, 3.0], [50, 5000, 5000, 10, 10, 10])
    assert np.searchsorted(find_edges(codes), [-1, 0, 1, 2, 3], side="right").tolist() == [0, 1, 2, 3, 4]


def test_no_leaf_has_fewer_records_than_withhold_below():
    table = draw()
    table["y"] = np.random.default_rng(0).lognormal(0, 3, 900)
    model = json.loads(fit(make_method(), split(table), DICTIONARY, withhold_below=30).model_json)
    assert min(min(tree["sum_hessian"]) for tree in model["learner"]["gradient_booster"]["model"]["trees"]) >= 30


@pytest.mark.parametrize("factor", [1, 7.5])
def test_a_model_of_noise_gets_a_warning(factor):
    table = draw() | {"y": factor * draw(seed=1)["y"], "crp": np.full(900, np.nan)}
    table["y"][:200] = np.nan
    chance, excluded, empty = fit(make_method(), split(table), DICTIONARY).warnings
    assert "chance" in chance
    assert "no outcome" in excluded
    assert "crp" in empty


def test_overconfident_risks_get_a_warning():
    table, rng = draw(2000), np.random.default_rng(1)
    table["y"] = np.where(rng.random(2000) < 0.7, table["y"], rng.permutation(table["y"]))
    result = fit(make_method(num_trees=8, max_depth=6, learning_rate=1, reg_lambda=0), [table], DICTIONARY)
    (warning,) = result.warnings
    assert "only to rank" in warning


def test_categories_are_grouped_by_real_effects_only():
    rng, counts = np.random.default_rng(0), np.arange(240, 40, -1)
    noise, effects = rng.normal(size=200) * np.sqrt(counts), rng.normal(size=200)
    assert not group_categories(counts, noise, 1.0, 5)[NUM_OWN_BINS:].any()
    bins = group_categories(counts, noise + counts * effects, 1.0, 5)
    assert len(set(bins[:NUM_OWN_BINS])) == NUM_OWN_BINS
    assert np.corrcoef(bins[NUM_OWN_BINS:], effects[NUM_OWN_BINS:])[0, 1] > 0.9


def test_a_tiny_test_set_is_not_reported():
    result = fit(make_method(test_share=0.003), [draw()], DICTIONARY)
    assert "performance is unknown" in result.warnings[0]
    assert (dict(result.table().rows)["Test records"], result.num_records, result.figures) == (None, None, ())


@pytest.mark.parametrize(
    ("columns", "problem"),
    [
        ({"y": np.nan}, "have a value of y"),
        ({"y": 1.0}, "varies too little"),
        ({"y": 3.3}, "hardly varies"),
        ({"y": 1e300}, "overflow"),
        (dict.fromkeys(PREDICTORS, 1.0), "no predictor splits"),
    ],
)
def test_useless_data_fail_with_a_reason(columns, problem):
    table = draw() | {name: np.full(900, value) for name, value in columns.items()}
    with pytest.raises(AnalysisFailed, match=problem):
        fit(make_method(), split(table), DICTIONARY)


def test_a_table_that_changes_between_steps_fails_the_analysis():
    method, records = make_method(), Records(draw())
    context = make_context(method, DICTIONARY)
    steps = method.fit(context)
    request = next(steps)
    while request.stage != "histograms":
        request = steps.send(method.compute_sums(request, records, context))
    with pytest.raises(AnalysisFailed, match="differ between steps"):
        steps.send(method.compute_sums(request, Records(draw(910)), context))


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"num_trees": 1000, "max_depth": 6}, "bytes"),
        ({"predictors": [f"x{index}" for index in range(40)], "max_bins": 256}, "counters"),
        ({"predictors": ["age", "age"]}, "twice"),
        ({"outcome": "age"}, "is the outcome"),
        ({"outcome": "ward", "predictors": ["age"]}, "two levels"),
    ],
)
def test_impossible_settings_are_refused(settings, problem):
    with pytest.raises(ValueError, match=problem):
        Query(name="q", analyses=[make_method(**settings)], dictionary=DICTIONARY)


@pytest.mark.parametrize(("num_numbers", "max_bins", "depth"), [(40, 64, 6), (150, 32, 5), (499, 8, 3)])
def test_the_largest_request_with_defaults_fits_a_message(num_numbers, max_bins, depth):
    names = [f"measurement_{index}" for index in range(num_numbers)]
    dictionary = {name: {"type": "number", "unit": "mmol/L"} for name in names} | {"code": DICTIONARY["code"]}
    query = Query(name="q", analyses=[BoostedTrees(outcome="y", predictors=["code", *names])], dictionary=dictionary)
    width, code = 2**depth, MAX_SPLIT_CODE - 1023
    inputs = {
        "objective": (1, -1 / 3, 1),
        "sizes": (50, *[max_bins - 1] * num_numbers),
        "tables": (*[31] * 50, *list(range(2**32 - max_bins + 1, 2**32)) * num_numbers),
        "trees": (80,),
        "depth": (depth,),
        "splits": (code,) * 80 * (width - 1),
        "leaves": (-MAX_LEAF,) * 80 * width,
        "level": (depth - 1,),
        "growing": (code,) * (width // 2 - 1),
        "nodes": range(0, width // 2, 2),
    }
    step = Step(analysis=0, number=0, request=Request(stage="histograms", inputs=inputs))
    text = query.model_copy(update={"step": step}).model_dump_json()
    assert len(text.encode()) <= MAX_QUERY_BYTES
    assert Query.model_validate_json(text).shape.num_counters <= MAX_COUNTERS
