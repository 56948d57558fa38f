import numpy as np
import pandas as pd
import pytest
from analyses import fit, make_context
from cohorts import DICTIONARY, crosstab, draw_cohort, split
from foedus.errors import AnalysisFailed
from foedus.extensions.analytics.analyses.descriptive.suppression import add_totals, choose_withheld
from foedus.extensions.analytics.analyses.method import Request


def fit_counts(counts, **settings):
    cells = np.repeat(np.arange(12), np.ravel(counts))
    return fit(crosstab(), [{"stage": cells // 3, "arm": cells % 3}], DICTIONARY, **settings)


@pytest.mark.slow
@pytest.mark.parametrize(("row", "column"), [("stage", "arm"), ("smoker", "died")])
def test_crosstab_equals_pandas_and_scipy(row, column):
    from scipy.stats import chi2_contingency

    columns = draw_cohort(np.random.default_rng(0), 900, hazard_ratio=1.5)
    result = fit(crosstab(row, column), split(columns), DICTIONARY)
    pair = columns[row], columns[column]
    assert [list(one[1:]) for one in result.table().rows] == pd.crosstab(*pair, margins=True).to_numpy().tolist()
    for key, axis in (("row_proportion", "index"), ("column_proportion", "columns")):
        assert result.table("cells").column(key) == pd.crosstab(*pair, normalize=axis).to_numpy().ravel().tolist()
    tests = result.table("test").rows
    assert len(tests) == (2 if row == "smoker" else 1)
    for (_, *found), correction in zip(tests, (False, True), strict=False):
        expected = chi2_contingency(pd.crosstab(*pair), correction=correction)
        assert found == pytest.approx([expected.statistic, expected.dof, expected.pvalue], rel=1e-10)
    assert f"{900 - result.num_records} records without" in result.warnings[0]


def test_a_small_cell_is_withheld_from_counts_percentages_and_the_test():
    counts = [[40, 30, 0], [20, 25, 0], [2, 7, 0], [0, 0, 0]]
    result = fit_counts(counts)
    assert [row[1:] for row in result.table().rows][:3] == [(40, 30, 0, 70), (None, None, 0, 45), (None, None, 0, 9)]
    assert result.table("cells").rows[6][2:] == (None, None, None)
    assert result.table("test").rows == (("Pearson", None, 2, "≥0.05"),)
    assert "expected counts are below 5" in result.warnings[0]
    assert fit_counts(counts, withhold_below=0).table("test").rows[0][1] == pytest.approx(4.7619, abs=1e-4)


@pytest.mark.slow
def test_shown_counts_never_prove_that_a_withheld_count_is_small():
    from scipy.optimize import linprog

    rng, num_small = np.random.default_rng(0), 0
    for _ in range(150):
        shape = rng.integers(1, 5, 2)
        table = add_totals(rng.geometric(rng.choice([0.05, 0.2, 0.6]), shape) - 1.0)
        withheld = choose_withheld(table, 5).ravel()
        sums = np.array([add_totals(cell.reshape(shape)).ravel() for cell in np.eye(shape.prod())]).T
        for cell in np.flatnonzero((table > 0) & (table < 5)):
            largest = linprog(-sums[cell], A_eq=sums[~withheld], b_eq=table.ravel()[~withheld], bounds=(0, 1000))
            assert -largest.fun >= 5 - 1e-6
            num_small += 1
    assert num_small > 300


def test_a_table_without_variation_has_no_test():
    result = fit_counts([[40, 30, 9]] + [[0, 0, 0]] * 3)
    assert [table.name for table in result.tables] == ["counts", "cells"]
    assert "only one value" in result.warnings[0]
    with pytest.raises(AnalysisFailed, match="too few records"):
        fit_counts([0] * 12)


def test_unsuitable_cross_tables_are_refused():
    dictionary = DICTIONARY | {"wide": {"type": "category", "categories": list(range(500))}}
    for row, message in (("arm", "different"), ("age", "needs categories"), ("wide", "1500 cells")):
        with pytest.raises(ValueError, match=message):
            crosstab(row).check(make_context(crosstab(row), dictionary))
    with pytest.raises(ValueError, match="without inputs"):
        crosstab().count_values(Request(stage="counts", inputs={"x": ()}), make_context(crosstab(), DICTIONARY))
