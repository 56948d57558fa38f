import numpy as np
import pandas as pd
import pytest
from analyses import fit, make_context
from cohorts import ARMS, DICTIONARY, STAGES, draw_cohort, read_statistics, split, summary
from foedus.errors import AnalysisFailed
from foedus.extensions.analytics.analyses.method import Records, Request


def test_summary_equals_pandas_on_the_pooled_records():
    columns = draw_cohort(np.random.default_rng(0), 900)
    method = summary("age", "crp", "stage", "smoker", by="arm", medians=("crp", "age"))
    result = fit(method, split(columns), DICTIONARY)
    found, pooled = read_statistics(result), pd.DataFrame(columns).dropna(subset="arm")
    for group, frame in {"Overall": pooled, **{arm: pooled[pooled.arm == ARMS.index(arm)] for arm in ARMS}}.items():
        assert found[None, None, group, "records"] == len(frame)
        for name in method.columns:
            assert found[name, None, group, "n"] == frame[name].count()
            assert found[name, None, group, "missing"] == frame[name].isna().sum()
        for name in ("age", "crp"):
            values = [found[name, None, group, key] for key in ("mean", "sd", "q1", "median", "q3")]
            assert values == pytest.approx(frame[name].describe()[["mean", "std", "25%", "50%", "75%"]].tolist(), 1e-13)
        for index, stage in enumerate(STAGES):
            assert found["stage", stage, group, "count"] == (frame.stage == index).sum()
            assert found["stage", stage, group, "proportion"] == frame.stage.value_counts(normalize=True)[index]
    assert list(result.table().frame()) == ["characteristic", "Overall", *(f"arm: {arm}" for arm in ARMS)]
    overall = {row[0]: row[1] for row in result.table().rows}
    assert overall["age (year), mean (SD)"] == f"{pooled.age.mean():.1f} ({pooled.age.std():.1f})"
    assert overall["smoker, n (%)"] == f"{pooled.smoker.sum():.0f} ({pooled.smoker.mean():.1%})"
    assert result.warnings == (f"Excluded: {900 - len(pooled)} records without arm.",)


@pytest.mark.parametrize(("centre", "spread"), [(1e9, 1), (-1e15, 100), (0, 1e-5), (0, 1e9), (2.5e11, 2e11), (0.1, 0)])
def test_summary_is_accurate_at_any_magnitude(centre, spread):
    values = centre + spread * np.random.default_rng(0).normal(size=102)
    found = read_statistics(fit(summary("x", medians=("x",)), split({"x": values})))
    expected = [values.mean(), (values - centre).std(ddof=1), *np.quantile(values, [0.25, 0.5, 0.75])]
    keys = ("mean", "sd", "q1", "median", "q3")
    assert [found["x", None, "Overall", key] for key in keys] == pytest.approx(expected, rel=1e-9, abs=1e-18)


def test_numbers_beyond_the_encoding_are_reported():
    values = np.arange(10.0)
    with pytest.raises(AnalysisFailed, match="too large"):
        fit(summary("x"), [{"x": values * 1e200}])
    assert "too small" in fit(summary("x"), [{"x": values * 1e-12}]).warnings[0]


def test_a_small_group_is_left_out_of_the_overall_column():
    columns = {"arm": np.repeat([0, 2], [20, 2]), "age": np.append(np.arange(20.0), [99, 99])}
    result = fit(summary("age", by="arm", medians=("age",)), split(columns), DICTIONARY)
    found = read_statistics(result)
    assert [found["age", None, "Overall", key] for key in ("n", "mean", "median")] == [20, 9.5, 9.5]
    assert {key[2] for key in found} == {"Overall", "placebo"}
    assert "'low' has no records" in result.warnings[0]
    assert "'high' has fewer than 5" in result.warnings[1]


def test_a_mean_of_few_values_cannot_be_recovered_from_the_other_groups():
    age = np.arange(60.0)
    age[42:] = np.nan
    result = fit(
        summary("age", by="arm", medians=("age",)),
        [{"arm": np.repeat([0, 1, 2], [25, 15, 20]), "age": age}],
        DICTIONARY,
    )
    found = read_statistics(result)
    for statistic in ("n", "missing", "mean", "sd", "median"):
        assert [found["age", None, arm, statistic] is None for arm in ARMS] == [False, True, True]
    assert found["age", None, "Overall", "mean"] == 20.5
    assert "withheld" in result.table().notes[-1]


def test_a_rare_category_is_withheld_with_its_percentage():
    columns = {"stage": np.repeat([0, 1, 2, 3], [50, 30, 10, 2])}
    table = fit(summary("stage"), [columns], DICTIONARY).table()
    assert "for stage, merge rare categories" in table.notes[-1]
    assert [row[1] for row in table.rows] == ["92", "", "50 (54.3%)", "30 (32.6%)", None, None]


def test_a_skewed_column_without_a_median_has_a_note():
    sites = [draw_cohort(np.random.default_rng(0), 900)]
    assert "The SD of crp exceeds" in fit(summary("age", "crp"), sites, DICTIONARY).table().notes[-1]
    assert len(fit(summary("age", "crp", medians=("crp",)), sites, DICTIONARY).table().notes) == 1


def test_an_empty_column_is_reported():
    result = fit(summary("age", "stage", medians=("age",)), [{"age": [np.nan] * 9, "stage": [np.nan] * 9}], DICTIONARY)
    assert read_statistics(result)["age", None, "Overall", "median"] is None
    assert result.warnings == ("Most records have no value for age, stage.",)


def test_a_site_can_refuse_medians_before_the_first_sum():
    records = Records({"age": np.arange(50.0)})
    for medians, smallest in (((), 50), (("age",), 1)):
        method = summary("age", medians=medians)
        assert method.measure_exposure(Request(stage="counts"), records, make_context(method)).cells.min() == smallest


@pytest.mark.parametrize(
    ("method", "noise", "message"),
    [
        (summary("age", "age"), 0, "twice"),
        (summary("stage", by="age"), 0, "needs categories"),
        (summary("stage", medians=("stage",)), 0, "not a number"),
        (summary("age", medians=("age",)), 1, "always exact"),
        (summary("months"), 1, "needs a finite range"),
        (summary("wide", "arm", "age", *map(str, range(90)), by="many"), 0, "fewer columns"),
    ],
)
def test_unsuitable_summaries_are_refused(method, noise, message):
    dictionary = DICTIONARY | {name: {"type": "category", "categories": list(range(50))} for name in ("wide", "many")}
    with pytest.raises(ValueError, match=message):
        method.check(make_context(method, dictionary, noise_multiplier=noise))


@pytest.mark.parametrize(
    ("stage", "inputs", "noise"),
    [
        ("other", {}, 0),
        ("counts", {"centres": (0,)}, 0),
        ("deviations", {"centres": (0, 0)}, 0),
        ("quartiles", {"low": (0,) * 6, "high": (1,) * 6}, 0),
        ("quartiles", {"low": (1,) * 6, "high": (0,) * 6, "pooled": (1,)}, 0),
        ("totals", {}, 1),
        ("deviations", {"centres": (0,)}, 1),
    ],
)
def test_malformed_summary_requests_are_refused(stage, inputs, noise):
    method = summary("age", medians=() if noise else ("age",))
    with pytest.raises(ValueError, match="request"):
        method.count_values(
            Request(stage=stage, inputs=inputs), make_context(method, DICTIONARY, noise_multiplier=noise)
        )
