"""Default queries over messy tables agree with pandas."""

import csv
import io
import json
import math
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
from foedus.errors import ConfigError, SiteVeto
from foedus.extensions.analytics.answer import Answers
from foedus.extensions.analytics.counters import decode, encode
from foedus.extensions.analytics.query import Query
from foedus.privacy.mechanisms.discrete import MAX_DEVIATION
from foedus.privacy.queries.policy import QueryPolicy, fit_quantiles

RANGES = [(0, 5), (18, 100), (0, 1e-6), (-0.3, 0.2), (0, 5e6), (1.6e9, 1.8e9), (7.0, 7.8), (0, 1e13)]
READERS = {
    "pandas": pd.read_csv,
    "nullable": lambda file: pd.read_csv(file).convert_dtypes(),
    "text": lambda file: pd.read_csv(file, dtype="string"),
    "category": lambda file: pd.read_csv(file).astype("category"),
    "csv": lambda file: {column[0]: column[1:] for column in zip(*csv.reader(file), strict=True)},
}


def make_query(*questions, **options):
    return Query.model_validate({"name": "q", "questions": [{"column": "x"} | one for one in questions]} | options)


def make_numeric_query(low, high, **options):
    kinds = ("sum", "mean", "variance", "quantile")
    return make_query(
        *({"kind": kind, "low": low, "high": high} for kind in kinds),
        {"kind": "count"},
        {"kind": "histogram", "edges": [low, low + (high - low) / 4, high]},
        **options,
    )


def make_table(low, high, size):
    random = np.random.default_rng(0)
    table = pd.DataFrame(
        {
            "x": low + (high - low) * random.beta(2, 6, size),
            "stage": random.integers(1, 4, size),
            "smoker": random.random(size) < 0.3,
        }
    )
    return table.mask(random.random(table.shape) < 0.02)


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(("low", "high"), RANGES)
def test_exact_statistics(reader, low, high):
    table, query = make_table(low, high, 500), make_numeric_query(low, high)
    sites = [READERS[reader](io.StringIO(table[start::5].to_csv())) for start in range(5)]
    received = Query.model_validate_json(query.model_dump_json())
    assert received.digest == query.digest
    answers = decode(query, sum(encode(received, site) for site in sites))
    total, mean, variance, median, count, first_bin = (answer.estimates[0] for answer in answers)
    assert math.isclose(total.value, table.x.sum(), rel_tol=1e-8)
    assert math.isclose(mean.value, table.x.mean(), rel_tol=1e-8)
    assert math.isclose(variance.value, table.x.var(ddof=0), rel_tol=1e-4)
    assert abs(median.value - table.x.quantile(0.5, interpolation="lower")) <= (high - low) / 2048
    assert count.value == table.x.count()
    assert first_bin.value == (table.x < low + (high - low) / 4).sum()


@pytest.mark.parametrize("multiplier", [1, 4, 30])
@pytest.mark.parametrize(("low", "high"), RANGES)
def test_noisy_intervals_cover_the_truth(low, high, multiplier):
    table, query = make_table(low, high, 20_000), make_numeric_query(low, high, noise={"multiplier": multiplier})
    deviation, counters, random = multiplier * query.l2_sensitivity, encode(query, table), np.random.default_rng(1)
    assert deviation / math.sqrt(2) <= MAX_DEVIATION  # one of three sites may collude
    truths, hits = (table.x.sum(), table.x.mean(), table.x.var(ddof=0), table.x.median(), table.x.count()), []
    for _ in range(40):
        noise = np.rint(random.normal(0, deviation, len(counters))).astype(np.int64)
        found = [answer.estimates[0] for answer in decode(query, counters + noise, deviation=deviation)]
        hits.append([one.low <= truth <= one.high for one, truth in zip(found[:5], truths, strict=True)])
        assert abs(found[1].value - truths[1]) < 1e-3 * multiplier * (high - low)
    assert np.mean(hits, axis=0).min() >= 0.85


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize(("column", "categories"), [("stage", [1, 2, 3]), ("smoker", [True, False])])
def test_codes_with_blank_cells(reader, column, categories):
    table = make_table(0, 1, 200)
    query = make_query({"kind": "top", "column": column, "categories": categories})
    counters = encode(query, READERS[reader](io.StringIO(table.to_csv())))
    assert counters.tolist() == [*((table[column] == one).sum() for one in categories), 0]


@pytest.mark.parametrize(
    ("categories", "cells", "expected"),
    [
        (["K\u00f6ln"], ["Ko\u0308ln", " K\u00f6ln\u00a0", "K\u00f6ln".encode(), "k\u00f6ln", "  "], [3, 1]),
        (["1", "1.0", " 1"], [1, 1.0, " 1", "1 "], [1, 1, 1, 1]),
        (["250.1", "250.10"], ["250.1", "250.10 ", "250.100"], [1, 1, 1]),
        (["01", "02"], [1, 2.0, "1", Decimal("1.00")], [2, 1, 1]),
        (["01", "001"], [1], [0, 0, 1]),
        (["true", "false"], [True, np.False_, "TRUE", 0.0, pd.NA], [2, 2, 0]),
        ([0, 1], [True, False, -0.0], [2, 1, 0]),
        (["NA"], ("NA", math.nan, pd.NaT), [1, 0]),
        ([0.1], np.array([0.1], np.float32), [1, 0]),
        ([2**60 + 1], pd.Series([2**60 + 1, 2**60, None], dtype="Int64"), [1, 1]),
        ([1], np.ma.masked_equal([1, 999], 999), [1, 0]),
    ],
)
def test_category_matching(categories, cells, expected):
    assert encode(make_query({"kind": "top", "categories": categories}), {"x": cells}).tolist() == expected


@pytest.mark.parametrize(
    ("counters", "unmatched"), [([9, 9, 0], 0), ([34, 18, 117], 117), ([9, 9, 2], None), ([9, 2, 9], None)]
)
def test_unmatched_count_is_shown_unless_it_reveals_a_small_one(counters, unmatched):
    answers = Answers(decode(make_query({"kind": "top", "categories": ["a", "b"]}), np.array(counters)), 5)
    assert answers.answers[0].unmatched.value == unmatched
    assert Answers.from_json(answers.to_json()) == answers
    stored = json.loads(answers.to_json())
    del stored["answers"][0]["unmatched"]
    assert json.loads(Answers.from_json(json.dumps(stored)).to_json()) == stored


def test_stored_query_keeps_its_scale_and_bytes():
    stored = (
        '{"name":"q","questions":[{"column":"x","low":0.0,"high":5.0,"scale":1.0,"kind":"mean"}],"min_sites":5,'
        '"colluders":null,"deadline_seconds":60.0,"withhold_below":5,"records_per_person":1,'
        '"max_records_per_site":1000000,"noise":null}'
    )
    query = Query.model_validate_json(stored)
    assert query.model_dump_json() == stored
    assert encode(query, {"x": [0.2] * 12}).tolist() == [36, -24]


def test_default_scales_follow_a_question_into_a_noisy_query():
    exact, noisy = make_numeric_query(0, 5), make_numeric_query(0, 5, noise={"multiplier": 2})
    assert Query(name="q", questions=exact.questions, noise=noisy.noise).digest == noisy.digest
    assert exact.model_copy(update={"noise": noisy.noise}).digest == noisy.digest
    assert exact.digest == make_numeric_query(0, 5).digest


@pytest.mark.parametrize("cell", ["<0.01", "0,25", np.datetime64("2020-01-01", "ns")])
def test_only_the_hint_names_row_and_value(cell):
    with pytest.raises(ConfigError) as caught:
        encode(make_numeric_query(0, 5), {"x": ["1", "NA", cell]})
    assert str(caught.value) == "column 'x' has a value that is not a number"
    assert "row 3" in caught.value.hint
    assert str(cell) in caught.value.hint


def test_one_person_in_several_spellings_is_counted_once():
    assert encode(make_query({"kind": "count"}), {"x": [1] * 4}, [7, 7.0, " 7", "007"]).tolist() == [2]


def test_quantile_rank_and_bin_labels_are_not_rounded_away():
    query = make_query(
        {"kind": "quantile", "low": 0, "high": 1024, "at": [0.07]}, {"kind": "histogram", "edges": [20240101, 20240131]}
    )
    quantile, histogram = decode(query, encode(query, {"x": np.arange(1, 101)}))
    assert quantile.estimates[0].low == 7
    assert histogram.estimates[0].label == "[20240101, 20240131]"


def test_default_quantile_is_fitted_to_the_default_policy():
    policy, question = QueryPolicy(columns=None), {"kind": "quantile", "low": 0, "high": 1}
    with pytest.raises(SiteVeto) as caught:
        policy.require(make_query(question))
    fitted = fit_quantiles(make_query(question), [str(caught.value)])
    policy.require(fitted)
    assert fitted.questions[0].height == 5
    assert fit_quantiles(make_query(question | {"height": 10}), [str(caught.value)]).questions[0].height == 10
