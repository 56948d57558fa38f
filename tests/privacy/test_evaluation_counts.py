"""Sensitivity and noise of the counts in private evaluation."""

import numpy as np
import pytest
from foedus import PooledMetrics
from foedus.plan import Evaluation, EvaluationPrivacy
from foedus.privacy.evaluation import (
    calibrate,
    compute_count_noise,
    release_metrics,
    select_layout,
    sensitivity,
    sum_clipped,
)

BOUNDS = dict.fromkeys(("accuracy", "auc", "ece", "f1", "dice"), (0, 1))
EVALUATION = Evaluation(metric="auc", privacy=EvaluationPrivacy(bounds=BOUNDS, noise_multiplier=2.0))
KINDS = [("binary", 2), ("multiclass", 4), ("multiclass", 12), ("multilabel", 5), ("segmentation", 3)]


def draw_example(rng, pooled, num_predictions):
    scores = rng.normal(size=(1, pooled.layout.num_classes, num_predictions)) * 10 ** rng.uniform(-2, 2)
    scores[rng.random(scores.shape) < 0.03] = np.nan
    if pooled.layout.is_multilabel:
        return pooled.compute(scores, rng.integers(2, size=scores.shape))
    return pooled.compute(scores, rng.integers(pooled.layout.num_classes, size=(1, num_predictions)))


@pytest.mark.parametrize(("kind", "num_classes"), KINDS)
def test_no_example_moves_the_counts_by_more_than_the_sensitivity(kind, num_classes):
    rng, pooled = np.random.default_rng(0), PooledMetrics(kind, num_classes)
    layout = select_layout(pooled.layout, EVALUATION)
    examples = [draw_example(rng, pooled, int(rng.choice([1, 3, 400]))) for _ in range(40)]
    examples += [{}, PooledMetrics("multiclass", 7).compute(np.eye(7), np.arange(7))]
    examples += [examples[:9], examples[:1] * 30, [{}, examples[0]], []]  # people
    norms = [np.linalg.norm(sum_clipped([one], EVALUATION.privacy, layout)) for one in examples]
    assert max(norms) <= sensitivity(EVALUATION.privacy, layout) * (1 + 1e-12)


@pytest.mark.parametrize(("kind", "num_classes"), KINDS[:-1])
def test_examples_with_one_prediction_are_not_scaled_down(kind, num_classes):
    rng, pooled = np.random.default_rng(0), PooledMetrics(kind, num_classes)
    layout, examples = select_layout(pooled.layout, EVALUATION), [draw_example(rng, pooled, 1) for _ in range(40)]
    quiet = EVALUATION.privacy.model_copy(update={"noise_multiplier": 1e-9})
    released = release_metrics(examples, quiet, calibrate(EVALUATION.model_copy(update={"privacy": quiet}), 1), layout)
    assert released.counts.to_floats() == pytest.approx(sum(one.count(layout) for one in examples), rel=1e-5, abs=0.5)


def test_every_counter_gets_the_noise_of_the_charged_event():
    layout, event = select_layout(PooledMetrics("binary").layout, EVALUATION), calibrate(EVALUATION, 1)
    draws = [release_metrics([], EVALUATION.privacy, event, layout).counts.to_floats() for _ in range(150)]
    deviation = compute_count_noise(EVALUATION, 1, layout)
    assert np.std(draws, axis=0) == pytest.approx(deviation, rel=0.3)
    assert np.std(draws / deviation) == pytest.approx(1, abs=0.04)
    # A Gaussian mechanism with multiplier z moves its output by at most 1 / z deviations.
    worst = PooledMetrics("binary").compute([-50.0], [1]).count(layout)
    assert 0.8 / 2.0 < np.linalg.norm(worst / deviation) < 1 / 2.0


def test_noise_rarely_makes_a_site_without_examples_report_missing_values():
    settings = Evaluation(privacy={"bounds": {"loss": [0, 1]}, "noise_multiplier": 5.0})
    draws = [release_metrics([], settings.privacy, calibrate(settings, 1)) for _ in range(1500)]
    assert sum(bool(one.omitted) for one in draws) <= 2
