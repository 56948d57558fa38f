"""The AUC, Brier score and curves from summed counts, against their definitions on pooled records."""

import numpy as np
import pytest
from foedus.extensions.analytics.analyses.discrimination import NUM_COUNTS, count_risks, evaluate_risks


def draw(num_records, intercept, spread, seed=0):
    rng = np.random.default_rng(seed)
    risks = 1 / (1 + np.exp(-rng.normal(intercept, spread, num_records)))
    return risks, (rng.random(num_records) < risks).astype(float)


def evaluate(risks, outcomes, withhold_below=5):
    parts = np.split(np.arange(len(risks)), [0, len(risks) // 10, len(risks) // 3])
    counts = np.sum([count_risks(risks[part], outcomes[part]) for part in parts], axis=0)
    assert len(counts) == NUM_COUNTS
    return evaluate_risks(counts, withhold_below)


def compute_exact_auc(risks, outcomes):
    non_events = np.sort(risks[outcomes == 0])
    return np.searchsorted(non_events, risks[outcomes == 1]).mean() / len(non_events)


@pytest.mark.parametrize(("size", "intercept", "spread"), [(500, 0, 1.5), (200_000, -9, 1), (20_000, -4, 0.2)])
def test_auc_and_brier_score_match_the_pooled_records(size, intercept, spread):
    risks, outcomes = draw(size, intercept, spread)
    found = evaluate(risks, outcomes)
    assert found.auc == pytest.approx(compute_exact_auc(risks, outcomes), abs=2e-3)
    assert found.brier == pytest.approx(np.mean((risks - outcomes) ** 2), rel=1e-4)
    roc, calibration = found.tables
    x, y = np.array(roc.column("false_positive_rate")), np.array(roc.column("sensitivity"))
    assert np.diff(x) @ (y[1:] + y[:-1]) / 2 == pytest.approx(found.auc, abs=5e-3)
    threshold, _, sensitivity = roc.rows[len(roc.rows) // 2]
    assert sensitivity == pytest.approx(np.mean(risks[outcomes == 1] >= threshold))
    sizes = calibration.column("records")
    assert np.average(calibration.column("predicted"), weights=sizes) == pytest.approx(risks.mean(), rel=1e-3)
    assert np.average(calibration.column("observed"), weights=sizes) == pytest.approx(outcomes.mean())


def test_the_auc_interval_covers_the_true_value():
    truth = compute_exact_auc(*draw(500_000, -2, 1.5, seed=1000))
    results = [evaluate(*draw(300, -2, 1.5, seed)) for seed in range(200)]
    assert 0.91 <= np.mean([one.auc_low <= truth <= one.auc_high for one in results]) <= 0.99


def test_perfect_discrimination_has_an_interval():
    found = evaluate(np.repeat([0.0, 1.0], 10), np.repeat([0.0, 1.0], 10))
    assert (found.auc, found.brier) == (1, 0)
    assert 0.6 < found.auc_low < 0.8


def test_no_risk_group_is_smaller_than_withhold_below():
    risks, outcomes = draw(90, 0, 2)
    roc, calibration = evaluate(risks, outcomes, withhold_below=11).tables
    above = [0, *(np.sum(risks >= threshold) for threshold in roc.column("threshold")[1:])]
    assert np.diff(above).min() >= 11
    assert set(np.cumsum(calibration.column("records")[::-1])) <= set(above)


def test_too_few_events_give_no_evaluation():
    assert evaluate(np.linspace(0, 1, 50), np.arange(50.0) < 4) is None
