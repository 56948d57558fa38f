"""Sensitivity, coverage and test levels of the descriptive methods with noise. ``pytest -s`` prints the figures."""

from collections import defaultdict

import numpy as np
import pytest
from analyses import fit, make_context
from cohorts import DICTIONARY, HAZARD, crosstab, draw_cohort, kaplan_meier, read_rows, read_statistics, split, summary
from foedus.errors import AnalysisFailed
from foedus.extensions.analytics.analyses.method import Records, Request
from foedus.extensions.analytics.sessions import DELTA, build_reserve_event
from foedus.privacy.accounting.renyi import epsilon
from foedus.privacy.events import SkellamSum
from foedus.privacy.mechanisms.discrete import MAX_DEVIATION
from hypothesis import given, settings
from hypothesis import strategies as st

TABLE_ONE = summary("age", "crp", "stage", "smoker", by="died")
METHODS = [TABLE_ONE, summary("age"), crosstab(), kaplan_meier(by="arm", step=2, end=6), kaplan_meier(times=(1,))]
VALUES = (
    st.sampled_from([0.0, 1.0])
    | st.sampled_from([np.nan, 2.0, 6.0, 18.0, 59.0, 100.0])
    | st.floats(0, 101)
    | st.floats()
)
NUM_TRIALS = 1000
# Multipliers 4.5 and 1.0 give ε of about 1 and 5.
STUDIES = [(500, 4.5), (500, 1.0), (2000, 4.5), (2000, 1.0), (20_000, 4.5)]


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.describe())
@settings(max_examples=40, deadline=None)
@given(rows=st.lists(st.tuples(*[VALUES] * 5), min_size=1, max_size=6), multiplier=st.sampled_from([1.0, 4.5, 1000.0]))
def test_one_record_moves_the_counts_by_at_most_the_sensitivity(method, rows, multiplier):
    context = make_context(method, DICTIONARY, noise_multiplier=multiplier)
    request, shape = next(method.fit(context)), method.compute_sensitivity(context)

    def count(values):
        return method.compute_sums(request, Records(dict(zip(method.list_columns(), values.T, strict=False))), context)

    values = np.array(rows)
    whole = count(values)
    assert (len(whole.counts), len(whole.reals)) == method.count_values(request, context) == (shape.num_counters, 0)
    for index in range(len(rows)):
        change = np.abs(whole.counts - count(np.delete(values, index, axis=0)).counts)
        assert change.max() <= shape.largest
        assert change.sum() <= shape.l1
        assert np.linalg.norm(change) <= shape.l2 * (1 + 1e-12)


@pytest.mark.parametrize("age", [100, 1e6, -1e6])
def test_an_extreme_record_reaches_the_sensitivity_and_no_more(age):
    context = make_context(TABLE_ONE, DICTIONARY, noise_multiplier=1)
    records = Records({name: np.array([age if name in ("age", "crp") else 1.0]) for name in context.variables})
    counts = TABLE_ONE.compute_sums(Request(stage="counts"), records, context).counts
    assert np.linalg.norm(counts) == pytest.approx(TABLE_ONE.compute_sensitivity(context).l2)


def test_a_rounded_time_changes_one_noisy_count():
    method = kaplan_meier(step=1, end=3)
    records = Records({"months": np.array([1.5]), "died": np.array([1.0])})
    sums = method.compute_sums(Request(stage="counts"), records, make_context(method, DICTIONARY, noise_multiplier=1))
    assert np.count_nonzero(sums.counts) == 1


@pytest.mark.parametrize("multiplier", [1, 4.5, 1000])
@pytest.mark.parametrize("method", [TABLE_ONE, crosstab()], ids=["summary", "crosstab"])
def test_the_noise_can_be_sampled_and_costs_no_more_than_gaussian_noise(method, multiplier):
    shape = method.compute_sensitivity(make_context(method, DICTIONARY, noise_multiplier=multiplier))
    assert 100 < multiplier * shape.l2 < MAX_DEVIATION
    event = SkellamSum(l2_sensitivity=shape.l2, l1_sensitivity=shape.l1, variance=(multiplier * shape.l2) ** 2)
    assert epsilon([event], DELTA) == pytest.approx(epsilon([build_reserve_event(multiplier)], DELTA), rel=1e-3)


@pytest.mark.parametrize(
    "method", [TABLE_ONE, crosstab(), kaplan_meier(by="smoker", step=6, end=60)], ids=lambda one: one.method
)
def test_results_that_noise_makes_useless_have_a_warning(method):
    rng = np.random.default_rng(0)

    def warn(size, multiplier):
        sites = split(draw_cohort(rng, size, missing=0, step=6))
        return " ".join(fit(method, sites, DICTIONARY, rng, noise_multiplier=multiplier).warnings)

    assert "uncertain" in warn(400, 10)
    assert "uncertain" not in warn(20_000, 1)


@pytest.mark.parametrize("method", [crosstab(), kaplan_meier(by="smoker", step=1, end=60)], ids=lambda one: one.method)
def test_a_test_that_noise_dominates_has_a_warning(method):
    rng = np.random.default_rng(0)
    sites = split(draw_cohort(rng, 1000))
    for multiplier, is_weak in ((1, False), (15, True)):
        warnings = fit(method, sites, DICTIONARY, rng, noise_multiplier=multiplier).warnings
        assert any("little power" in warning for warning in warnings) == is_weak


@pytest.mark.parametrize("combine", ["sum", "mean"])
def test_clipping_a_persons_total_to_the_range_of_a_row_has_a_warning(combine):
    dictionary = {"days": {"type": "number", "range": (0, 30), "combine": combine}}
    result = fit(
        summary("days"), [{"days": np.full(500, 25)}], dictionary, np.random.default_rng(0), noise_multiplier=1
    )
    assert any("clipped" in warning for warning in result.warnings) == (combine == "sum")


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS, ids=lambda method: method.describe())
def test_noise_on_few_records_gives_a_finite_result_or_a_reason(method):
    rng, num_results = np.random.default_rng(0), 0
    for size in [0, 3, 30, 100] * 100:
        try:
            result = fit(method, [draw_cohort(rng, size)], DICTIONARY, rng, noise_multiplier=rng.choice([1, 5]))
        except AnalysisFailed:
            continue
        assert type(result).model_validate_json(result.model_dump_json()) == result
        num_results += 1
    assert num_results > 100


def report(size, multiplier, outcomes):
    """Print the share of true outcomes of each kind, and check it against 95%, or against 5% for a level."""
    rates = {name: np.mean(values) for name, values in outcomes.items()}
    cost = epsilon([build_reserve_event(multiplier)], DELTA)
    print(f"\nn={size} ε={cost:.1f}:", ", ".join(f"{name} {rate:.1%}" for name, rate in rates.items()))
    for name, rate in rates.items():
        assert 0.02 <= rate <= 0.075 if name == "level" else rate >= 0.925, name


@pytest.mark.slow
@pytest.mark.parametrize(("size", "multiplier"), STUDIES)
def test_summary_intervals_cover_the_pooled_values(size, multiplier):
    rng, covered = np.random.default_rng(size), defaultdict(list)
    sites = split(draw_cohort(rng, size))
    exact = read_statistics(fit(TABLE_ONE, sites, DICTIONARY, withhold_below=0))
    for _ in range(NUM_TRIALS):
        for *key, _, low, high in (
            fit(TABLE_ONE, sites, DICTIONARY, rng, noise_multiplier=multiplier).table("statistics").rows
        ):
            covered[key[3]].append(low <= exact[tuple(key)] <= high)
    report(size, multiplier, covered)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "multiplier"), STUDIES)
def test_crosstab_intervals_and_test_level(size, multiplier):
    rng, outcomes = np.random.default_rng(size), defaultdict(list)
    for _ in range(NUM_TRIALS):
        sites = [draw_cohort(rng, size)]
        exact = read_rows(fit(crosstab(), sites, DICTIONARY, withhold_below=0).table("cells"))
        result = fit(crosstab(), sites, DICTIONARY, rng, noise_multiplier=multiplier)
        outcomes["level"].append(result.table("test").column("p_value")[0] < 0.05)
        for truth, row in zip(exact, read_rows(result.table("cells")), strict=True):
            for key in ("count", "row_proportion", "column_proportion"):
                if row[key] is not None:
                    outcomes[key].append(row[f"{key}_low"] <= truth[key] <= row[f"{key}_high"])
    report(size, multiplier, outcomes)


@pytest.mark.slow
@pytest.mark.parametrize(("by", "step"), [("smoker", 6), ("arm", 6), ("smoker", 1)])
@pytest.mark.parametrize(("size", "multiplier"), STUDIES)
def test_survival_intervals_and_log_rank_level(size, multiplier, by, step):
    rng, outcomes = np.random.default_rng(size), defaultdict(list)
    method, median = kaplan_meier(by=by, step=step, end=60), np.ceil(np.log(2) / HAZARD / step) * step
    for _ in range(NUM_TRIALS):
        # Deaths and the ends of follow-up lie on the grid, so the population's survival there is exponential.
        death, censoring = (
            np.ceil(one / step) * step for one in (rng.exponential(1 / HAZARD, size), rng.uniform(0, 120, size))
        )
        shares = [0.6, 0.4] if by == "smoker" else [0.5, 0.3, 0.2]
        columns = {
            by: rng.choice(len(shares), size, p=shares),
            "months": np.minimum(death, censoring),
            "died": death <= censoring,
        }
        try:
            result = fit(method, [columns], DICTIONARY, rng, noise_multiplier=multiplier)
        except AnalysisFailed:
            continue
        outcomes["survival"] += [
            low <= np.exp(-HAZARD * time) <= high for _, time, _, low, high, *_ in result.table().rows if time
        ]
        outcomes["median"] += [
            (low or 0) <= median <= (high or np.inf) for *_, low, high in result.table("medians").rows
        ]
        if result.tables[-1].name == "test":
            outcomes["level"].append(result.table("test").column("p_value")[0] < 0.05)
    assert len(outcomes["level"]) > NUM_TRIALS / 2
    report(size, multiplier, outcomes)


@pytest.mark.slow
def test_noisy_tests_find_a_real_difference():
    rng = np.random.default_rng(0)
    sites = split(draw_cohort(rng, 2000, hazard_ratio=2))
    for method in crosstab("smoker", "died"), kaplan_meier(by="smoker", step=6, end=60):
        assert fit(method, sites, DICTIONARY, rng, noise_multiplier=4.5).table("test").column("p_value")[0] < 1e-4
