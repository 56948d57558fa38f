import numpy as np
import pandas as pd
import pytest
from analyses import fit, make_context
from cohorts import ARMS, DICTIONARY, draw_cohort, kaplan_meier, read_rows, split
from foedus.errors import AnalysisFailed
from foedus.extensions.analytics.analyses.method import Records, Request


def fit_times(months, died, dictionary=None, withhold_below=0, **settings):
    sites = [{"months": months, "died": died}]
    return fit(kaplan_meier(**settings), sites, dictionary, withhold_below=withhold_below)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Starting with pandas version 4.0")  # raised within lifelines
@pytest.mark.parametrize(("data_step", "step", "end"), [(1, 1, 120), (0.1, 0.1, 120), (None, 3, 60), (None, 7, 60)])
def test_kaplan_meier_equals_lifelines(data_step, step, end):
    from lifelines import KaplanMeierFitter
    from lifelines.statistics import multivariate_logrank_test
    from lifelines.utils import median_survival_times

    columns = draw_cohort(np.random.default_rng(1), 700, step=data_step)
    columns["months"][:8] = 0
    last = np.flatnonzero(columns["arm"] == 2)[-1]  # this curve reaches 0
    columns["months"][last], columns["died"][last] = 120, 1
    result = fit(kaplan_meier(by="arm", step=step, end=end), split(columns), DICTIONARY, withhold_below=0)
    assert ("rounded up" in result.description) == (data_step is None)

    pooled = pd.DataFrame(columns).dropna(subset=["months", "died", "arm"])
    pooled["died"] *= pooled.months <= end
    pooled["months"] = (pooled.months if data_step else np.ceil(pooled.months / step) * step).clip(upper=end).round(9)
    curves = result.table("survival").frame()
    for index, arm in enumerate(ARMS):
        group, curve = pooled[pooled.arm == index], curves[curves.group == arm].set_index("time")
        reference = KaplanMeierFitter().fit(group.months, group.died, timeline=curve.index)
        expected = np.hstack([reference.survival_function_, reference.confidence_interval_])
        np.testing.assert_allclose(curve[["survival", "low", "high"]], expected, atol=1e-12)
        counts = reference.event_table[reference.event_table.index < end]
        assert (
            curve.loc[counts.index, ["at_risk", "events", "censored"]].to_numpy()
            == counts[["at_risk", "observed", "censored"]]
        ).all(axis=None)
        medians = [reference.median_survival_time_, *median_survival_times(reference.confidence_interval_).iloc[0]]
        medians = [None if np.isinf(median) else median for median in medians]
        assert list(result.table("medians").rows[index]) == [arm, len(group), group.died.sum(), *medians]
    test = multivariate_logrank_test(pooled.months, pooled.arm, pooled.died)
    assert result.table("test").rows[0][1:] == pytest.approx((test.test_statistic, 2, test.p_value), rel=1e-9)
    assert result.figures[0].annotation == f"Log-rank p = {test.p_value:.3f}"
    assert ("one step too long" in result.table("medians").notes[-1]) == (data_step is None)


def test_events_at_time_zero_and_a_curve_that_reaches_zero():
    result = fit_times([0, 0, 1, 0.1 + 0.2, 2, -1, np.nan], [1, 0, 1, 1, 1, 1, 1], times=(0.3, 1, 2, 3))
    curve = result.table("survival")
    assert curve.column("time") == [0, 0.3, 1, 2]
    assert curve.column("survival") == pytest.approx([4 / 5, 8 / 15, 4 / 15, 0])
    assert curve.column("at_risk") == [5, 3, 2, 1]
    assert curve.rows[-1][3:5] == (0, 0)
    assert result.table("medians").rows[0][:4] == ("Overall", 5, 4, 1)
    assert "all times lay on" in result.description
    assert result.warnings == (
        "Excluded: 1 record with a missing value in months or died.",
        "Excluded: 1 record with a negative months.",
    )


def test_an_invalid_event_code_gives_no_curve():
    with pytest.raises(AnalysisFailed, match="neither 0 nor 1 in 10 records"):
        fit_times(np.arange(20), [1, 2] * 10, step=1, end=20)


def test_the_category_that_is_the_event_is_named():
    dictionary = {"died": {"type": "category", "categories": ["alive", "dead"]}}
    result = fit_times([1, 2], [1, 0], dictionary, step=1, end=2)
    assert "died = dead" in result.description
    assert "died = dead" in result.title
    assert result.table("survival").column("survival") == [1, 0.5, 0.5]


@pytest.mark.parametrize(
    ("data_step", "step", "end", "expected"),
    [(None, 1, 120, []), (24, 24, 120, []), (None, 24, 120, ["coarse"]), (None, 1, 12, ["beyond"])],
)
def test_an_unsuitable_grid_is_reported(data_step, step, end, expected):
    columns = draw_cohort(np.random.default_rng(0), 2000, missing=0, step=data_step)
    warnings = fit(kaplan_meier(step=step, end=end), split(columns)).warnings
    assert len(warnings) == len(expected)
    assert all(word in warning for word, warning in zip(expected, warnings, strict=True))


def test_censoring_at_the_end_of_a_study_is_not_mistaken_for_a_coarse_grid():
    death = np.random.default_rng(0).exponential(100, 2000)
    result = fit_times(death.clip(max=60), death < 60, step=6, end=60)
    assert result.warnings == ()
    assert result.table("survival").column("followed")[-1] == (death >= 60).sum()


def test_a_record_censored_exactly_at_the_end_is_no_cell_of_its_own():
    months, died = np.repeat([5, 5, 12, 20], [6, 7, 1, 9]), np.repeat([1, 0, 0, 1], [6, 7, 1, 9])
    method = kaplan_meier(times=(12,))
    request, records, context = Request(stage="counts"), Records({"months": months, "died": died}), make_context(method)
    assert set(method.measure_exposure(request, records, context).cells) == {0, 6, 7, 10}


@pytest.mark.parametrize(("size", "end"), [(60, 120), (300, 120), (300, 90)])
def test_default_settings_keep_the_curve_and_withhold_small_counts(size, end):
    sites = split(draw_cohort(np.random.default_rng(2), size, hazard_ratio=2))
    method = kaplan_meier(by="smoker", step=1, end=end)
    result, full = fit(method, sites, DICTIONARY), fit(method, sites, DICTIONARY, withhold_below=0)
    assert [row[:5] for row in result.table().rows] == [row[:5] for row in full.table().rows if row[5] >= 5]
    assert result.table("test") == full.table("test")
    for group, size, *_ in result.table("medians").rows:
        rows = [row for table in result.tables[:3] for row in read_rows(table) if row["group"] == group]
        assert all(row.get(key) not in (1, 2, 3, 4) for row in rows for key in ("events", "censored"))
        remaining = {row.get(key) for row in rows for key in ("at_risk", "followed")} - {None}
        assert np.diff(sorted({0, size, *remaining})).min() >= 5

    for group, size, num_events, *_ in result.table("medians").rows:
        if num_events is None:
            continue
        shown = [
            row for row in read_rows(result.table("periods")) if row["group"] == group and row["events"] is not None
        ]
        for key, total in (("events", num_events), ("censored", size - num_events)):
            assert total - sum(row[key] for row in shown) not in (1, 2, 3, 4)


def test_a_few_dropouts_do_not_hide_the_numbers_at_risk():
    months = np.repeat([1, 1, 2, 3, 3, 3], [20, 1, 15, 10, 2, 52])
    died = np.repeat([1, 0, 1, 1, 0, 0], [20, 1, 15, 10, 2, 52])
    result = fit_times(months, died, withhold_below=5, step=1, end=3)
    assert result.table("survival").column("followed") == [100, 79, 64, 54]
    assert result.table("periods").column("at_risk") == [100, 79, 64]
    assert result.table("periods").column("censored") == [None] * 3
    assert result.table("medians").column("events") == [45]


def test_groups_without_records_or_events_are_reported():
    columns = {"arm": np.repeat([0, 1], 10), "months": np.ones(20), "died": np.zeros(20)}
    result = fit(kaplan_meier(by="arm", times=(1,)), [columns], DICTIONARY)
    assert result.table("medians").rows == tuple((arm, 10, 0, None, None, None) for arm in ARMS[:2])
    for warning, words in zip(result.warnings, ("no records", "no events", "no events", "no log-rank"), strict=True):
        assert words in warning


@pytest.mark.parametrize(
    ("settings", "noise", "message"),
    [
        ({}, 0, "state the time grid"),
        ({"step": 1}, 0, "state the time grid"),
        ({"times": (1,), "step": 1, "end": 2}, 0, "state the time grid"),
        ({"times": (2, 1)}, 0, "increasing"),
        ({"step": 1e-9, "end": 1e15}, 0, "coarser grid"),
        ({"times": (1,), "by": "age"}, 0, "needs categories"),
        ({"times": (1,), "by": "died"}, 0, "different columns"),
        ({"times": (1,)}, 1, "boolean"),
    ],
)
def test_unsuitable_survival_settings_are_refused(settings, noise, message):
    def check():
        method = kaplan_meier(**settings)
        method.check(make_context(method, noise_multiplier=noise))

    with pytest.raises(ValueError, match=message):
        check()
